//! The WAL archive: it has every segment of the history, byte for byte, whatever happens to the nodes and to the archive.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::audit::{segment_size, timelines};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::Scenario;
use cluster_tests::view::View;
use understudy_api::v1;
use understudy_wal::segment::{parse_segment_file_name, segment_file_name_at};

use crate::backup::wal::understudy;
use crate::replication::seeding::{ASKED, SEEDED, fill, options_with_little_wal, stop_n3_until_its_wal_is_removed};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// An archive in a directory.
pub struct Archive {
    dir: PathBuf,
    aside: PathBuf,
}

impl Archive {
    /// Creates the directory, tells the cluster to archive there, and waits for its first backup.
    pub async fn begin(cluster: &Cluster) -> Result<Archive> {
        let archive = Self::set_up(cluster).await?;
        archive.wait_first_backup(cluster).await?;
        Ok(archive)
    }

    /// Like [`Self::begin`], for a cluster that makes no first backup.
    pub async fn set_up(cluster: &Cluster) -> Result<Archive> {
        let archive = Archive { dir: cluster.dir().join("archive"), aside: cluster.dir().join("archive-aside") };
        std::fs::create_dir_all(&archive.dir)?;
        let client = cluster.client(&cluster.wait_settled().await?, ANSWER_TIMEOUT);
        client
            .set_settings(&[("archive_url", &archive.url()), ("archive_timeout", "1s")])
            .await
            .context("cannot set the URL")?;
        Ok(archive)
    }

    /// Like [`Self::begin`], with encryption. The servers need a key file.
    pub async fn begin_encrypted(cluster: &Cluster) -> Result<Archive> {
        let client = cluster.client(&cluster.wait_settled().await?, ANSWER_TIMEOUT);
        client.set_settings(&[("archive_encryption", "on")]).await?;
        Self::begin(cluster).await
    }

    pub async fn wait_first_backup(&self, cluster: &Cluster) -> Result<()> {
        let is_complete = |view: &View| {
            let status = view.primary()?;
            let mut manifests = std::fs::read_dir(self.dir.join(&status.system_id).join("backups")).ok()?.flatten();
            let is_stored = manifests.any(|file| file.path().extension().is_some_and(|extension| extension == "json"));
            (is_stored && status.members.iter().all(|member| member.backups.is_empty())).then_some(())
        };
        cluster.wait_for("the first backup", WAIT_MAX, is_complete).await
    }

    pub fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.dir.display())
    }

    /// Makes the archive unavailable, like a mount that is lost.
    pub fn take_away(&self) -> Result<()> {
        std::fs::rename(&self.dir, &self.aside).context("cannot take the archive away")
    }

    pub fn bring_back(&self) -> Result<()> {
        std::fs::rename(&self.aside, &self.dir).context("cannot bring the archive back")
    }

    /// What the primary says about the archive.
    pub async fn status(&self, cluster: &Cluster) -> Result<v1::ArchiveStatus> {
        let of_primary = |view: &View| view.primary()?.archive.clone();
        cluster.wait_for("the primary to have an archive", WAIT_MAX, of_primary).await
    }

    /// Waits until all acknowledged commits are archived, according to the primary.
    pub async fn wait_complete(&self, cluster: &Cluster) -> Result<()> {
        let primary = cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary()).await?;
        self.wait_complete_on(cluster, &[primary]).await
    }

    async fn wait_complete_on(&self, cluster: &Cluster, nodes: &[String]) -> Result<()> {
        let primary = cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary()).await?;
        let read = cluster.client(&primary, ANSWER_TIMEOUT).get(b"any", v1::Consistency::Linearizable).await?;
        let end = read.read_position.context("a position")?.lsn;
        let is_complete = |view: &View| {
            // Housekeeping at the end of the WAL is not archived.
            let of_primary = view.primary()?.archive.as_ref()?;
            let end = if of_primary.waiting_bytes == 0 { end.min(of_primary.reached_lsn) } else { end };
            let has_all = |archive: &v1::ArchiveStatus| archive.reached_lsn >= end && archive.error.is_empty();
            let archive_of = |name: &String| view.answer(name)?.archive.as_ref();
            nodes.iter().all(|name| archive_of(name).is_some_and(has_all)).then_some(())
        };
        cluster.wait_for("the archive to be complete", WAIT_MAX, is_complete).await
    }

    /// Checks that the segments follow each other along the history, and that each one is equal to the file on every
    /// node that still has it. Returns the number of segments.
    async fn check(&self, cluster: &Cluster) -> Result<usize> {
        Self::check_dir(cluster, &self.dir).await
    }

    async fn check_dir(cluster: &Cluster, dir: &Path) -> Result<usize> {
        let primary = cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary()).await?;
        let client = cluster.client(&primary, ANSWER_TIMEOUT);
        let history = timelines(&client.history().await?)?;
        let status = client.status().await?;
        let size = segment_size(&cluster.data_dir(&primary).join("wal"))?;
        let wal = dir.join(&status.system_id).join("wal");
        let names = stored_segments(&wal)?;
        let parsed = names.iter().filter_map(|name| parse_segment_file_name(name, size)).map(|(_, segment)| segment);
        let (mut segment, last) = (parsed.clone().min().context("no segment")?, parsed.max().context("no segment")?);
        let mut count = 0;
        while segment <= last {
            let name = segment_file_name_at(&history, size.start_of(segment), size);
            let path = wal.join(&name[..8]).join(format!("{name}.zst"));
            let stored = std::fs::read(&path).with_context(|| format!("{name} is missing among {names:?}"))?;
            let stored = zstd::decode_all(&stored[..]).with_context(|| name.clone())?;
            for node in cluster.expected() {
                let Ok(file) = std::fs::read(cluster.data_dir(&node).join("wal").join(&name)) else { continue };
                ensure!(file == stored, "{name} in the archive differs from the file on {node}");
                count += 1;
            }
            segment = segment.next();
        }
        ensure!(count > 0, "no segment was compared");
        Ok(names.len())
    }
}

/// Lets each backup of `cluster` in the repository at `dir` fail, until the returned file is removed.
pub async fn block_backups(cluster: &Cluster, dir: &Path) -> Result<PathBuf> {
    let system_id = cluster.wait_for("a primary", WAIT_MAX, |view| Some(view.primary()?.system_id.clone())).await?;
    std::fs::create_dir_all(dir.join(&system_id))?;
    let obstacle = dir.join(system_id).join("holds");
    std::fs::write(&obstacle, "")?;
    Ok(obstacle)
}

fn stored_segments(wal: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for timeline in std::fs::read_dir(wal)?.flatten().filter(|entry| entry.path().is_dir()) {
        for file in std::fs::read_dir(timeline.path())?.flatten() {
            let name = file.file_name().to_string_lossy().into_owned();
            names.extend(name.strip_suffix(".zst").map(str::to_owned));
        }
    }
    names.sort();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_has_no_hole_after_failovers_under_load() -> Result<()> {
    // INV-BYTES.
    let mut scenario = Scenario::start().await?;
    let archive = Archive::begin(&scenario.cluster).await?;
    for round in ["one", "two"] {
        fill(&scenario.cluster, round, 10).await?;
        let primary = scenario.cluster.wait_settled().await?;
        let timeline = scenario.workload.progress().timeline();
        scenario.cluster.kill9(&primary)?;
        scenario.workload.wait_timeline_after(timeline, WAIT_MAX).await?;
        scenario.cluster.start_node(&primary)?;
        scenario.cluster.wait_rejoined(&primary, WAIT_MAX).await?;
    }
    archive.wait_complete(&scenario.cluster).await?;
    let segments = archive.check(&scenario.cluster).await?;
    ensure!(segments >= 8, "{segments} segments");
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_cluster_archives_all_after_a_switchover_and_can_still_switch_segments() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    Archive::begin(&cluster).await?;
    let nothing_waits = |view: &View| {
        view.primary()?.archive.as_ref().filter(|archive| archive.waiting_bytes == 0).map(|it| it.reached_lsn)
    };
    understudy(&cluster, &["put", "a", "1"])?;
    understudy(&cluster, &["switchover"])?;
    cluster.wait_settled().await?;
    let reached = cluster.wait_for("0 B that are not archived yet", WAIT_MAX, nothing_waits).await?;
    // The segment is empty, but the archive needs a record with the present time.
    let switched = understudy(&cluster, &["wal", "switch"])?;
    let next = switched["position"]["lsn"].as_u64().with_context(|| format!("no new segment: {switched}"))?;
    ensure!(next > reached, "{next} after {reached}");
    let has_it = |view: &View| nothing_waits(view).filter(|now| *now >= next);
    cluster.wait_for("the new segment in the archive", WAIT_MAX, has_it).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_archives_what_a_seeded_primary_lacks() -> Result<()> {
    // INV-RETAIN: the archive is away, a standby is seeded, and the disk of the primary is lost.
    let options = Options::default()
        .node("n1", &["--failover-priority", "1000"])
        .node("n2", &["--failover-priority", "1"])
        .node("n3", &["--failover-priority", "500"]);
    let mut cluster = Cluster::start(&options).await?;
    let archive = Archive::begin(&cluster).await?;
    fill(&cluster, "before", 5).await?;
    archive.wait_complete(&cluster).await?;
    archive.take_away()?;
    fill(&cluster, "away", 10).await?;

    cluster.kill9("n3")?;
    for part in ["wal", "store"] {
        std::fs::remove_dir_all(cluster.data_dir("n3").join(part))?;
    }
    cluster.start_node("n3")?;
    cluster.wait_rejoined("n3", WAIT_MAX).await?;
    cluster.kill9("n1")?;
    std::fs::remove_dir_all(cluster.data_dir("n1"))?;
    cluster.exclude("n1");
    let promoted = |view: &View| view.writable_primary().filter(|primary| primary == "n3");
    cluster.wait_for("n3 to be promoted", WAIT_MAX, promoted).await?;
    fill(&cluster, "promoted", 5).await?;

    archive.bring_back()?;
    archive.wait_complete(&cluster).await?;
    ensure!(archive.status(&cluster).await?.gap_until_lsn == 0, "the archive has a gap");
    let segments = archive.check(&cluster).await?;
    ensure!(segments >= 8, "{segments} segments");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_archives_by_itself() -> Result<()> {
    // INV-BYTES.
    let cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    let client = cluster.client(&cluster.wait_settled().await?, ANSWER_TIMEOUT);
    client.set_settings(&[("archive_mode", "always")]).await?;
    fill(&cluster, "always", 10).await?;
    archive.wait_complete_on(&cluster, &cluster.names()).await?;
    for name in cluster.names() {
        let segments = Archive::check_dir(&cluster, &archive.dir.join(&name)).await?;
        ensure!(segments >= 4, "{segments} segments of {name}");
    }

    understudy(&cluster, &["backup", "create"])?;
    let last = understudy(&cluster, &["put", "last", "value"])?["position"]["lsn"].as_u64();
    fill(&cluster, "more", 5).await?;
    archive.wait_complete_on(&cluster, &cluster.names()).await?;
    let (url, restored) = (archive.url(), cluster.dir().join("restored").display().to_string());
    let restore = ["restore", "--copy", "--from", &url, "--data-dir", &restored];
    let error = understudy(&cluster, &restore).expect_err("no node was chosen").to_string();
    ensure!(error.contains("--archive-of"), "{error}");
    let unknown = understudy(&cluster, &[&restore[..], &["--archive-of", "n9"]].concat());
    let error = unknown.err().context("there is no such node")?.to_string();
    ensure!(error.contains("a node named n9"), "{error}");
    let done = understudy(&cluster, &[&restore[..], &["--archive-of", "n2"]].concat())?;
    ensure!(done["end"]["lsn"].as_u64() > last, "restored up to {done}, expected {last:?}");

    // The primary hands over to a restore from the archive of any node.
    client.set_settings(&[("archive_timeout", "1h")]).await?;
    let late = understudy(&cluster, &["put", "late", "value"])?["position"]["lsn"].as_u64();
    let dir = cluster.dir().join("replacement").display().to_string();
    let done =
        understudy(&cluster, &["restore", "--from", &url, "--data-dir", &dir, "--archive-of", "n2", "--replace"])?;
    ensure!(done["complete"] == true && done["end"]["lsn"].as_u64() > late, "{done}, expected {late:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_reads_archived_wal_that_its_upstream_has_removed() -> Result<()> {
    let mut scenario = Scenario::start_with(&options_with_little_wal()).await?;
    scenario.wal_may_be_removed = true;
    Archive::begin(&scenario.cluster).await?;
    stop_n3_until_its_wal_is_removed(&mut scenario.cluster).await?;
    scenario.cluster.start_node(SEEDED)?;
    scenario.cluster.wait_rejoined(SEEDED, WAIT_MAX).await?;
    let log = scenario.cluster.log(SEEDED);
    ensure!(log.contains("has already been removed"), "the upstream did not report the missing WAL");
    ensure!(log.contains("read wal from the archive") && !log.contains(ASKED), "n3 was seeded");
    scenario.verdict().await?;
    Ok(())
}
