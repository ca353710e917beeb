//! A TCP relay that can interrupt its connections, or freeze them: then they stay open but transfer nothing.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_types::WatchExt;

#[derive(Debug, Clone, Copy, Default)]
struct Conditions {
    /// Raised to close all connections that exist at that time.
    cuts: u64,
    frozen: bool,
    bytes_max: Option<usize>,
}

pub struct Relay {
    pub address: SocketAddr,
    conditions: watch::Sender<Conditions>,
    stop: CancellationToken,
}

impl Relay {
    pub async fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (conditions, seen) = watch::channel(Conditions::default());
        let stop = CancellationToken::new();
        let accepting = async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, target, seen.clone()));
            }
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(accepting));
        Self { address, conditions, stop }
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    pub fn cut(&self) {
        self.conditions.send_modify(|conditions| conditions.cuts += 1);
    }

    /// Each direction of a connection stands still after about this many bytes.
    pub fn limit(&self, bytes_max: Option<usize>) {
        self.conditions.send_modify(|conditions| conditions.bytes_max = bytes_max);
    }

    pub fn freeze(&self, frozen: bool) {
        self.conditions.send_modify(|conditions| conditions.frozen = frozen);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn relay(client: TcpStream, target: SocketAddr, conditions: watch::Receiver<Conditions>) {
    let Ok(server) = TcpStream::connect(target).await else { return };
    client.set_nodelay(true).expect("a socket");
    server.set_nodelay(true).expect("a socket");
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let cuts = conditions.get().cuts;
    let mut cut = conditions.clone();
    tokio::select! {
        () = copy(from_client, to_server, conditions.clone()) => {}
        () = copy(from_server, to_client, conditions) => {}
        _ = cut.wait_for(|conditions| conditions.cuts > cuts) => {}
    }
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut conditions: watch::Receiver<Conditions>) {
    let mut buffer = vec![0; 64 << 10];
    let mut copied = 0;
    loop {
        let is_open =
            |conditions: &Conditions| !conditions.frozen && conditions.bytes_max.is_none_or(|max| copied < max);
        if conditions.wait_for(is_open).await.is_err() {
            return;
        }
        let count = match from.read(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(count) => count,
        };
        copied += count;
        if conditions.wait_for(|conditions| !conditions.frozen).await.is_err()
            || to.write_all(&buffer[..count]).await.is_err()
        {
            return;
        }
    }
}
