//! Finds free loopback ports for servers.
//!
//! The kernel would choose a port from its ephemeral range. While the server on such a port is down, the kernel may
//! assign the port to an outgoing connection, which may even connect to itself. This module therefore tries the ports
//! below that range, starting at a random one.
//!
//! Tests run side by side, and a port is also unused while its server is down. A test therefore claims its ports until its
//! process ends.

use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Once;

use anyhow::{Result, anyhow, bail};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const LOWEST: u16 = 10_000;
const DEFAULT_EPHEMERAL: u16 = 32_768;

/// Returns `count` different ports that are free, and that no other test has claimed.
pub fn free(count: usize) -> Result<Vec<u16>> {
    let range = LOWEST..ephemeral_begin().max(LOWEST + 1_000);
    let mut random = [0; 2];
    getrandom::fill(&mut random).map_err(|error| anyhow!("the operating system gives no random bytes: {error}"))?;
    let from = range.start + u16::from_le_bytes(random) % (range.end - range.start);
    let is_free =
        |port: &u16| claim(&format!("port-{port}")) && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let ports: Vec<u16> = (from..range.end).chain(range.start..from).filter(is_free).take(count).collect();
    if ports.len() < count {
        bail!("cannot find {count} free ports from {} to {}, only {}", range.start, range.end, ports.len());
    }
    Ok(ports)
}

/// Claims a name among all processes of the machine, until this one ends. Returns false if it is claimed already.
pub(crate) fn claim(name: &str) -> bool {
    // `cargo test` runs all tests in one process, whose claims exceed the usual limit of 1,024 open files.
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the hard limit is allowed");
    });

    let address = SocketAddr::from_abstract_name(format!("understudy-tests-{name}"));
    address.and_then(|address| UnixDatagram::bind_addr(&address)).map(std::mem::forget).is_ok()
}

fn ephemeral_begin() -> u16 {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    text.split_whitespace().next().and_then(|begin| begin.parse().ok()).unwrap_or(DEFAULT_EPHEMERAL)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_different_free_and_claimed() {
        let ports = free(5).expect("free ports");
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 5);
        for port in ports {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
            assert!(!claim(&format!("port-{port}")));
        }
    }
}
