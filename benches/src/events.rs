//! Times one change of the primary, one restart, or one copy of the data. Afterwards the cluster is complete again.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::view::{View, member};
use cluster_tests::wait;
use tokio::time::{sleep, timeout};
use understudy_api::v1;
use understudy_client::Keys;
use understudy_workload::value;

use crate::connection::Connection;
use crate::dataset::key;
use crate::options::Options;
use crate::rows::Event;
use crate::sample::{Sample, Turn};
use crate::servers::{Action, NODES, SPARE, Servers};
use crate::systems::{Api, System};

/// etcd loses a write that it has passed to a failed leader, and would let its client wait for seconds. A client of etcd's
/// API therefore repeats its write after this time.
const ETCD_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// The first write after a signal may be faster than the signal.
const WRITES_AFTER_ACTION: u32 = 5;
/// Understudy takes a primary that returns within a second for a wrong suspicion, and then raises its timeout.
const FREEZE_MIN: Duration = Duration::from_millis(1_500);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(5);
const SHORTEST_TIMEOUT_WAIT_MAX: Duration = Duration::from_secs(15);
/// Frequent status requests would delay the heartbeats by which the adaptive timeout goes.
const SHORTEST_TIMEOUT_POLL: Duration = Duration::from_millis(500);
const COPY_WAIT_MAX: Duration = Duration::from_secs(1_800);
const NO_WAL_RETENTION: [(&str, &str); 4] =
    [("wal_keep_size", "0"), ("max_slot_wal_keep_size", "0"), ("max_wal_size", "2MiB"), ("checkpoint_timeout", "1s")];
const FIRST_SEGMENT: &str = "wal/000000010000000000000001";
const FILLER_BYTES: usize = 500_000;

pub async fn measure(servers: &mut Servers, system: &System, event: Event, options: &Options) -> Result<Turn> {
    let primary = servers.primary().await?.node;
    let took = match event {
        Event::Freeze => {
            wait_for_shortest_timeout(servers).await;
            let took = pause(servers, system.api, primary, Action::Freeze).await?;
            sleep(FREEZE_MIN.saturating_sub(took)).await;
            servers.act(primary, Action::Thaw).await?;
            took
        }
        Event::Kill => {
            let took = pause(servers, system.api, primary, Action::Kill).await?;
            servers.act(primary, Action::Start).await?;
            took
        }
        Event::Switchover => pause(servers, system.api, primary, Action::Switchover).await?,
        Event::Seed => seed(servers).await?,
        Event::Subscribe => subscribe(servers, Servers::start(system.kind, servers.dataset, options).await?).await?,
        Event::CatchUp => catch_up(servers, (primary + 1) % NODES).await?,
        Event::Restart => restart(servers, (primary + 1) % NODES).await?,
    };

    servers.wait_until_complete().await?;
    servers.wait_until_quiet(QUIET_WAIT_MAX).await?;
    Ok(vec![Sample::new(&[took], took)])
}

/// The longest time between two acknowledgements to a client that writes while `action` hits the primary.
async fn pause(servers: &mut Servers, api: Api, primary: usize, action: Action) -> Result<Duration> {
    let target = servers.target(api);
    let (connection, attempt_timeout) = if api == Api::Etcd {
        // The node of this client survives, which is the best case for etcd.
        (target.connect((primary + 1) % NODES).await?, ETCD_ATTEMPT_TIMEOUT)
    } else {
        (Connection::RustClient(target.rust_client().await?), WAIT_MAX)
    };
    let value_bytes = servers.dataset.value_bytes;
    let put = || connection.put(key(0), value(value_bytes));
    put().await?;

    let mut acknowledged = Instant::now();
    let has_acted = Cell::new(false);
    let act = async {
        servers.act(primary, action).await?;
        has_acted.set(true);
        anyhow::Ok(())
    };
    let write = async {
        let mut longest = Duration::ZERO;
        let mut writes_after = 0;
        while writes_after < WRITES_AFTER_ACTION {
            while let Err(error) = timeout(attempt_timeout, put()).await.unwrap_or_else(|late| Err(late.into())) {
                ensure!(acknowledged.elapsed() < WAIT_MAX, "no write succeeds any more: {error:#}");
                sleep(RETRY_PAUSE).await;
            }
            longest = longest.max(acknowledged.elapsed());
            acknowledged = Instant::now();
            writes_after += u32::from(has_acted.get());
        }
        anyhow::Ok(longest)
    };
    Ok(tokio::try_join!(act, write)?.1)
}

/// Lets Understudy's adaptive timeout fall to its minimum, as it does on a quiet network.
async fn wait_for_shortest_timeout(servers: &mut Servers) {
    let Ok(cluster) = servers.understudy() else { return };
    let began = Instant::now();
    while began.elapsed() < SHORTEST_TIMEOUT_WAIT_MAX {
        let adaptive = cluster.view().await.primary().and_then(|status| status.adaptive_timeout);
        if adaptive.is_none_or(|timeout| timeout.current == timeout.shortest) {
            return;
        }
        sleep(SHORTEST_TIMEOUT_POLL).await;
    }
    eprintln!("bench: the adaptive timeout is above its minimum, because this machine is not quiet");
}

/// A new member would stream the WAL instead of being seeded, as long as the cluster has all of it.
async fn remove_old_wal(servers: &mut Servers) -> Result<()> {
    let client = servers.target(Api::RustClient).rust_client().await?;
    let cluster = servers.understudy()?;
    let primary = cluster.wait_settled().await?;
    cluster.client(&primary, WAIT_MAX).set_settings(&NO_WAL_RETENTION).await?;

    let segment = cluster.data_dir(&primary).join(FIRST_SEGMENT);
    wait::until("the removal of old WAL", async || {
        // Only writes end a segment and cause a checkpoint.
        client.put("filler", vec![0_u8; FILLER_BYTES]).await?;
        Ok((!segment.exists()).then_some(()))
    })
    .await?;
    servers.wait_until_quiet(QUIET_WAIT_MAX).await
}

async fn seed(servers: &mut Servers) -> Result<Duration> {
    remove_old_wal(servers).await?;
    let cluster = servers.understudy()?;
    let votes = |view: &View| member(view.primary()?, SPARE).filter(|new| new.voter && !new.joining).map(|_| ());

    let began = Instant::now();
    cluster.start_node(SPARE)?;
    cluster.wait_for("the new member to vote", COPY_WAIT_MAX, votes).await?;
    let took = began.elapsed();
    ensure!(cluster.log(SPARE).contains("the seed is complete"), "the new member has joined without a seed");

    let primary = cluster.wait_settled().await?;
    cluster.client(&primary, WAIT_MAX).remove_member(SPARE).await?;
    cluster.exclude(SPARE);
    cluster.kill9(SPARE)?;
    std::fs::remove_dir_all(cluster.data_dir(SPARE))?;
    Ok(took)
}

async fn subscribe(source: &Servers, subscriber: Servers) -> Result<Duration> {
    let client = subscriber.target(Api::RustClient).rust_client().await?;
    let name = "bench".to_owned();
    let endpoints = source.target(Api::RustClient).addresses;
    let create = v1::CreateSubscriptionRequest {
        name: name.clone(),
        source: Some(v1::SubscriptionSource { endpoints, ..Default::default() }),
        keys: vec![Keys::prefix("key/").into()],
        ..Default::default()
    };
    let wait = v1::WaitForSubscriptionRequest { name: name.clone(), position: None };

    let began = Instant::now();
    client.create_subscription(create).await?;
    client.wait_for_subscription(wait, COPY_WAIT_MAX).await?;
    let took = began.elapsed();

    ensure!(client.get(key(source.dataset.keys - 1)).await?.found.is_some(), "the last key was not copied");
    client.drop_subscription(v1::DropSubscriptionRequest { name, ..Default::default() }).await?;
    subscriber.stop().await?;
    Ok(took)
}

async fn catch_up(servers: &mut Servers, standby: usize) -> Result<Duration> {
    let name = servers.understudy()?.names().swap_remove(standby);
    servers.understudy()?.stop_node(&name).await?;
    servers.write_all_keys().await?;
    servers.wait_until_quiet(QUIET_WAIT_MAX).await?;

    let cluster = servers.understudy()?;
    let end = cluster.wait_for("a status", WAIT_MAX, |view| view.applied().into_values().max()).await?;
    let has_applied = |view: &View| (*view.applied().get(&name)? >= end).then_some(());

    let began = Instant::now();
    cluster.start_node(&name)?;
    cluster.wait_for("the standby to catch up", COPY_WAIT_MAX, has_applied).await?;
    Ok(began.elapsed())
}

async fn restart(servers: &mut Servers, standby: usize) -> Result<Duration> {
    servers.act(standby, Action::Kill).await?;
    let cluster = servers.understudy()?;
    let name = cluster.names().swap_remove(standby);

    let began = Instant::now();
    cluster.start_node(&name)?;
    cluster.wait_for("the standby to rejoin", COPY_WAIT_MAX, |view| view.has_rejoined(&name).then_some(())).await?;
    Ok(began.elapsed())
}
