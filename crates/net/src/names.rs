//! Looks up host names, and remembers the addresses: a name server that is slow or away must not prevent a connection to a host
//! that was reached before. A lookup goes on if the caller does not wait for it, so that the next attempt finds its result.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinError;
use tower::Service;

/// How long a lookup is waited for if the address is known.
const TIMEOUT: Duration = Duration::from_millis(500);
/// A cluster has far fewer hosts.
const HOSTS_MAX: usize = 1_000;

/// What is known about a host.
#[derive(Default)]
struct Host {
    last: Option<Vec<SocketAddr>>,
    /// The running lookup. All callers share it.
    lookup: Option<Lookup>,
}

type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

/// The hosts of one process. After a fork, the child makes its own table, because no thread would end the parent's lookups there.
struct Hosts {
    process: u32,
    by_name: Mutex<HashMap<String, Host>>,
    of_child: OnceLock<Box<Hosts>>,
}

impl Hosts {
    fn new() -> Self {
        Self { process: std::process::id(), by_name: Mutex::default(), of_child: OnceLock::new() }
    }
}

static KNOWN: LazyLock<Hosts> = LazyLock::new(Hosts::new);

fn known() -> MutexGuard<'static, HashMap<String, Host>> {
    let mut hosts: &Hosts = &KNOWN;
    while hosts.process != std::process::id() {
        hosts = hosts.of_child.get_or_init(|| Box::new(Hosts::new()));
    }
    hosts.by_name.lock()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Names;

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        look_up(name.as_str().to_owned()).map(|found| found.map(Vec::into_iter)).boxed()
    }
}

async fn look_up(name: String) -> io::Result<Vec<SocketAddr>> {
    let (last, lookup) = {
        let mut known = known();
        if known.len() >= HOSTS_MAX && !known.contains_key(&name) {
            known.clear();
        }
        let host = known.entry(name.clone()).or_default();
        (host.last.clone(), host.lookup.get_or_insert_with(|| begin_lookup(name)).clone())
    };
    let failed = |error: Arc<io::Error>| io::Error::new(error.kind(), error);
    match last {
        None => lookup.await.map_err(failed),
        Some(last) => match tokio::time::timeout(TIMEOUT, lookup).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(_)) | Err(_) => Ok(last),
        },
    }
}

/// Runs in a task, also if nobody waits for it.
fn begin_lookup(name: String) -> Lookup {
    let host = name.clone();
    let task = tokio::spawn(async move {
        let found = tokio::net::lookup_host((name.as_str(), 0)).await.map(Vec::from_iter);
        let mut known = known();
        let host = known.entry(name).or_default();
        host.lookup = None;
        if let Ok(found) = &found {
            host.last = Some(found.clone());
        }
        found.map_err(Arc::new)
    });
    let ended = |ended: Result<_, JoinError>| {
        ended.unwrap_or_else(|error| {
            // Its runtime has ended.
            known().entry(host).or_default().lookup = None;
            Err(Arc::new(io::Error::other(error)))
        })
    };
    task.map(ended).boxed().shared()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_address_is_used_if_a_lookup_fails() {
        let host = "host.invalid".to_owned();
        look_up(host.clone()).await.expect_err("there is no such host");
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        known().entry(host.clone()).or_default().last = Some(vec![address]);
        assert_eq!(look_up(host).await.expect("known"), [address]);
        assert!(!look_up("localhost".to_owned()).await.expect("found").is_empty());
        assert!(known()["localhost"].last.is_some());
    }
}
