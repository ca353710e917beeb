//! A node whose `wal/` is the mount point of a disk of its own.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::disk::SmallDisk;
use cluster_tests::view::{View, member};

use crate::replication::seeding::{
    SEEDED, SWAPPED, options_with_little_wal, segments, stop_n3_until_its_wal_is_removed,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_wal_stays_on_its_disk_through_damage_and_a_seed_and_that_disk_is_watched() -> Result<()> {
    let mut cluster = Cluster::prepare(&options_with_little_wal())?;
    let data_dir = cluster.data_dir(SEEDED).to_owned();
    let disk = SmallDisk::for_test(&data_dir.join("wal"), 128 << 20)?;
    let outcome = run(&mut cluster, &disk).await;
    cluster.kill9_all()?;
    drop(disk);
    outcome?;
    cluster.finish().await
}

async fn run(cluster: &mut Cluster, disk: &SmallDisk) -> Result<()> {
    let data_dir = cluster.data_dir(SEEDED).to_owned();
    cluster.start_all()?;
    cluster.wait_settled().await?;
    stop_n3_until_its_wal_is_removed(cluster).await?;
    let before = segments(disk.path())?.len();
    std::fs::write(data_dir.join("damage-found"), "a bad block")?;
    cluster.start_node(SEEDED)?;
    cluster.wait_rejoined(SEEDED, WAIT_MAX).await?;
    ensure!(cluster.log(SEEDED).contains(SWAPPED), "the node was not seeded");
    ensure!(segments(&data_dir.join("damaged/wal"))?.len() == before, "the damaged WAL was not kept");

    let is_reported = |view: &View| {
        let seeded = member(view.primary()?, SEEDED)?;
        (seeded.disk_free_bytes? < seeded.disk_reserve_bytes).then_some(())
    };
    // The reserve file counts as free space.
    disk.fill(4 << 20)?;
    cluster.wait_for("the full disk to be reported", WAIT_MAX, is_reported).await
}
