//! A single node on a real file system loses all that it has not synced: in the WAL, the store, the Raft log and directories.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::disk::SmallDisk;
use cluster_tests::node_client::{put_request, random_request_id};
use understudy_api::v1::Consistency;

const NODE: &str = "n1";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn acknowledged_commits_and_settings_survive_power_failures() -> Result<()> {
    // INV-DURABLE, INV-REDO: unlike a kill, a power failure also loses what the store and Raft have not synced.
    let mut cluster = Cluster::prepare(&Options { names: vec![NODE.to_owned()], ..Options::default() })?;
    let disk = SmallDisk::for_test(cluster.data_dir(NODE), 256 << 20)?;
    let outcome = run(&mut cluster, &disk).await;
    cluster.kill9_all()?;
    drop(disk);
    outcome?;
    cluster.finish().await
}

fn value_of(key: &str) -> Vec<u8> {
    key.repeat(8_000).into_bytes()
}

async fn run(cluster: &mut Cluster, disk: &SmallDisk) -> Result<()> {
    cluster.start_all()?;
    cluster.wait_settled().await?;
    // WAL is removed early, so that the store alone has the older commits.
    let little_wal = [("max_wal_size", "2MiB"), ("wal_keep_size", "0"), ("max_slot_wal_keep_size", "0")];
    cluster.client(NODE, WAIT_MAX).set_settings(&little_wal).await?;

    let mut keys = Vec::new();
    let mut has_lost_data = false;
    for commits in [3, 100, 45] {
        let client = cluster.client(NODE, WAIT_MAX);
        for _ in 0..commits {
            let key = format!("k{:04}", keys.len());
            client.commit(put_request(random_request_id(), key.as_bytes(), &value_of(&key))).await?;
            keys.push(key);
        }
        let setting = commits.to_string();
        client.set_settings(&[("backup_keep", &setting)]).await?;

        cluster.kill9(NODE)?;
        let unsynced = disk.path().join(format!("unsynced-{commits}"));
        std::fs::write(&unsynced, "data")?;
        disk.lose_power()?;
        has_lost_data |= std::fs::read(&unsynced).unwrap_or_default().is_empty();
        cluster.start_node(NODE)?;
        cluster.wait_settled().await?;

        let client = cluster.client(NODE, WAIT_MAX);
        let settings = client.show_settings().await?.settings;
        ensure!(settings.iter().any(|it| it.name == "backup_keep" && it.value == setting), "Raft has lost a setting");
        for key in &keys {
            let read = client.get(key.as_bytes(), Consistency::Linearizable).await?;
            ensure!(read.value.is_some_and(|value| value == value_of(key)), "{key} is lost");
        }
    }

    ensure!(has_lost_data, "the power failures have kept unsynced data");
    ensure!(!disk.path().join("wal/000000010000000000000001").exists(), "no WAL was removed");
    Ok(())
}
