//! `--timeout` against servers that do not answer.

use std::net::TcpListener;
use std::process::Stdio;
use std::time::{Duration, Instant};

use understudy_client::{Client, Options};

use crate::commands::command;
use crate::fake::Cluster;

/// Leaves time for a busy machine, and is less than a connection needs to notice a frozen server.
const TOOK_MAX: Duration = Duration::from_secs(4);

#[test]
fn commands_give_up_on_a_frozen_server_after_their_timeout() {
    // The kernel accepts connections, as it does for a frozen process.
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = frozen.local_addr().unwrap().to_string();
    let import = format!("import etcd {address}");

    for words in ["status", "backup create", "backup list", "promote", "why", "put k v", "watch k", "ping", &import] {
        let began = Instant::now();
        let output = command(&address, &["--timeout", "200ms"]).args(words.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{words}: {output:?}");
        assert!(began.elapsed() < TOOK_MAX, "{words} took {:?}", began.elapsed());
    }
}

#[test]
fn a_command_that_asks_only_once_waits_for_a_node() {
    let mut cluster = Cluster::start(1, Some(0));
    let address = cluster.address(0);
    cluster.kill(0);

    for words in ["status", "history", "doctor", "members list", "backup list"] {
        let began = Instant::now();
        let output = command(&address, &["--timeout", "300ms"]).args(words.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{words}: {output:?}");
        assert!(began.elapsed() >= Duration::from_millis(300), "{words} did not wait");
    }

    let mut status = command(&address, &["status", "--timeout", "60s"]).stdout(Stdio::null()).spawn().unwrap();
    cluster.restart(0);
    assert!(status.wait().unwrap().success());
}

#[test]
fn a_server_that_works_is_not_taken_for_a_silent_one() {
    let mut cluster = Cluster::start(1, Some(0));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let options = Options { deadline: Duration::from_secs(1), ..Options::default() };
    let client = runtime.block_on(Client::connect(cluster.addresses(), options)).unwrap();
    let is_unreachable_within =
        |time| runtime.block_on(async { tokio::time::timeout(time, client.until_unreachable()).await.is_ok() });

    assert!(!is_unreachable_within(Duration::from_secs(2)));
    cluster.kill(0);
    assert!(is_unreachable_within(TOOK_MAX));
}
