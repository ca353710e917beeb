//! Tells systemd that the server has started, for units of `Type=notify`.
//!
//! The server is ready when its ports are served. It waits neither for a majority, so that the nodes of a cluster can be
//! started one after the other, nor for the recovery of its data, which may take long and which `status` shows.
//!
//! It never sends `STOPPING=1`. systemd would kill a server that restarts in place (`understudy restart`) or waits for its
//! clients (`understudy stop --mode smart`) when the unit's stop timeout is over.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// A send blocks while the queue of the service manager is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Does nothing unless a service manager has set `NOTIFY_SOCKET`. Blocks on IO.
pub(crate) fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send_ready(&socket) {
        tracing::warn!(?socket, %error, "cannot tell the service manager that the server is ready");
    }
}

fn send_ready(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(SEND_TIMEOUT))?;
    sender.send_to_addr(b"READY=1\n", &address).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;

    use super::*;

    #[test]
    fn the_socket_has_a_path_or_an_abstract_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify").display().to_string();
        assert!(send_ready(path.as_ref()).is_err(), "nobody listens");
        let addresses = [SocketAddr::from_pathname(&path), SocketAddr::from_abstract_name(&path)];
        for (socket, address) in [path.clone(), format!("@{path}")].iter().zip(addresses) {
            let manager = UnixDatagram::bind_addr(&address.expect("an address")).expect("bound");
            send_ready(socket.as_ref()).expect("sent");
            let mut message = [0; 64];
            let length = manager.recv(&mut message).expect("received");
            assert_eq!(&message[..length], b"READY=1\n");
        }
    }
}
