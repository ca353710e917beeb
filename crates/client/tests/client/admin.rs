//! Compares what the admin calls do with the tables in `admin/*.txt`: which nodes they ask, how often, and what they return.
//!
//! The cluster has three nodes. n1 is the primary and the Raft leader, and the endpoints of the client are n2 and n0. A table lists
//! the calls other than status requests, so `asks n2 n0 n2` is a repetition. Released programs rely on these tables. After adding a
//! call or a situation, `UPDATE_TABLES=1` writes them again.

mod calls;
mod situations;

use std::fmt::Write;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::net::TcpSocket;
use understudy_client::Client;

use self::calls::Call;
use self::situations::{Clock, Situation};
use crate::fake::Cluster;

/// Longer than the time after which the client probes a node that does not answer.
const HOLD_TIME: Duration = Duration::from_millis(300);
const CONCURRENT_CALLS_MAX: usize = 8;

#[tokio::test]
async fn the_nodes_that_are_asked() {
    assert_table("nodes.txt", situations::nodes()).await;
}

#[tokio::test]
async fn the_node_that_knows_most() {
    assert_table("ranking.txt", situations::ranking()).await;
}

#[tokio::test]
async fn the_refusals_that_end_a_call() {
    assert_table("refusals.txt", situations::refusals()).await;
}

#[tokio::test]
async fn the_errors_when_time_is_up() {
    assert_table("deadlines.txt", situations::deadlines()).await;
}

#[tokio::test]
async fn the_calls_that_are_repeated() {
    assert_table("repetitions.txt", situations::repetitions()).await;
}

#[tokio::test]
async fn the_waits_for_a_status() {
    assert_table("waits.txt", situations::waits()).await;
}

async fn assert_table(name: &str, situations: Vec<Situation>) {
    let mut sections = Vec::new();
    for situation in situations {
        sections.push(section(&situation).await);
    }
    let actual = sections.join("\n");

    let folder = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs tests")).join("tests/client/admin");
    if std::env::var_os("UPDATE_TABLES").is_some() {
        std::fs::write(folder.join(name), &actual).expect("the table is writable");
    }

    let recorded = std::fs::read_to_string(folder.join(name)).expect("the table");
    for (actual, recorded) in actual.split("\n\n").zip(recorded.split("\n\n")) {
        assert!(actual == recorded, "{name} has:\n{recorded}\n\nbut the calls did this:\n{actual}");
    }
    assert_eq!(actual.len(), recorded.len(), "{name} has other situations");
}

/// The part of a table for one situation. Calls that do the same share a row.
async fn section(situation: &Situation) -> String {
    let calls: Vec<Call> = calls::all().into_iter().filter(|call| situation.includes(call)).collect();
    // The runtime has only one clock to stop.
    let concurrent = if situation.clock == Clock::Runs { CONCURRENT_CALLS_MAX } else { 1 };
    let outcomes: Vec<String> =
        stream::iter(&calls).map(|call| run(situation, call)).buffered(concurrent).collect().await;

    let mut rows: Vec<(String, Vec<&str>)> = Vec::new();
    for (call, outcome) in calls.iter().zip(outcomes) {
        match rows.iter_mut().find(|(known, _)| *known == outcome) {
            Some((_, names)) => names.push(call.name),
            None => rows.push((outcome, vec![call.name])),
        }
    }

    let mut text = format!("# {}\n", situation.title);
    for (outcome, names) in rows {
        writeln!(text, "{}\n    {outcome}", names.join(" ")).expect("a string");
    }
    text
}

/// Makes one call, with a new cluster and a new client.
async fn run(situation: &Situation, call: &Call) -> String {
    let mut cluster = Cluster::start(3, Some(1));
    cluster.follow_script(situation.script);
    let mut closed_ports = Vec::new();
    for node in situation.down {
        closed_ports.push(take_down(&mut cluster, *node).await);
    }

    let endpoints = call.endpoints.iter().map(|node| cluster.address(*node));
    let client = Client::connect(endpoints, situation.options.clone()).await.expect("a client");
    let calling = (call.run)(client, cluster.address(2));
    let mut result = match situation.clock {
        Clock::Runs => calling.await,
        Clock::Stands | Clock::StandsAndReleases => with_stopped_clock(&cluster, situation.clock, calling).await,
    };

    for (node, address) in cluster.addresses().iter().enumerate() {
        result = result.replace(address, &format!("@n{node}"));
    }
    format!("asks {}: {result}", asked_nodes(&cluster))
}

fn asked_nodes(cluster: &Cluster) -> String {
    let name = |(node, method): (usize, String)| match method.as_str() {
        "Check" => format!("n{node}(health)"),
        _ => format!("n{node}"),
    };
    let names: Vec<String> = cluster.scripted_calls().into_iter().map(name).collect();
    if names.is_empty() { "no node".to_owned() } else { names.join(" ") }
}

/// Returns a socket that refuses connections, and keeps other tests from taking the port.
async fn take_down(cluster: &mut Cluster, node: usize) -> TcpSocket {
    cluster.kill(node);

    let address = cluster.address(node).parse().expect("an address");
    let socket = TcpSocket::new_v4().expect("a socket");
    while socket.bind(address).is_err() {
        tokio::task::yield_now().await;
    }
    socket
}

/// Time passes only when a node holds a call, so the result does not depend on the speed of the machine.
async fn with_stopped_clock(cluster: &Cluster, clock: Clock, calling: impl Future<Output = String>) -> String {
    // Without a blocking task, the runtime would skip to the next timer whenever it waits for a socket.
    let (_keeps_blocking, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv());
    tokio::time::pause();

    let mut held_calls = cluster.held_calls();
    let mut calling = pin!(calling);
    let mut is_time_to_release = false;
    let result = loop {
        tokio::select! {
            biased;
            result = &mut calling => break result,
            () = async {}, if is_time_to_release => {
                cluster.release_calls();
                is_time_to_release = false;
            }
            _ = held_calls.changed() => {
                tokio::time::advance(HOLD_TIME).await;
                is_time_to_release = clock == Clock::StandsAndReleases;
            }
        }
    };

    tokio::time::resume();
    result
}
