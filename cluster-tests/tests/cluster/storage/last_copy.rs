//! `recover` and `dump --salvage` use what is intact in the last copy of the data.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::damage::{Harm, files_by_kind};
use cluster_tests::process::server_binary;
use tokio::process::Command;

use crate::backup::recovery::understudy;
use crate::membership::members::at;
use crate::replication::seeding::{fill, segments};

/// They fill three segments, and are in a table file.
const VALUES: usize = 6;

/// A stopped single node with a snapshot. One more value than [`VALUES`] is only in its WAL.
async fn stopped() -> Result<(Cluster, PathBuf)> {
    let options = Options { names: vec!["n1".to_owned()], segment_size: Some(1 << 20), ..Options::default() };
    let mut cluster = Cluster::start(&options).await?;
    fill(&cluster, "stored", VALUES).await?;
    cluster.stop_node("n1").await?;
    cluster.start_node("n1")?;
    at(&cluster, &["put", "fill-last", "1", "--timeout", "60s"]).await?;
    cluster.kill9("n1")?;
    cluster.take_snapshot("n1")?;
    let dir = cluster.data_dir("n1").to_owned();
    Ok((cluster, dir))
}

fn harm(dir: &Path, kind: &str, harm: Harm) -> Result<()> {
    if dir.join(kind).is_dir() {
        return Ok(fs::remove_dir_all(dir.join(kind))?);
    }
    harm.inflict(&files_by_kind(dir)?.remove(kind).context("a file")?, 40).map(drop)
}

/// The files below `dir`, by their relative paths.
fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let name = PathBuf::from(entry?.file_name());
        let path = dir.join(&name);
        if path.is_dir() {
            files.extend(contents(&path)?.into_iter().map(|(inner, bytes)| (name.join(inner), bytes)));
        } else if !name.ends_with("reserve") {
            files.insert(name, fs::read(path)?);
        }
    }
    Ok(files)
}

/// Returns the number of values, and the standard error if the command fails.
async fn salvage(dir: &Path) -> Result<(usize, Option<String>)> {
    fs::create_dir_all(dir.join("checkpoints/0"))?;
    fs::write(dir.join("checkpoints/0/CURRENT"), "left by the server")?;
    let before = contents(dir)?;
    let output = Command::new(server_binary()?).args(["dump", "--salvage", "--data-dir"]).arg(dir).output().await?;
    ensure!(contents(dir)? == before, "the salvage has changed a file");

    let dump = String::from_utf8(output.stdout)?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(dump.contains("{\"records\":"), "the dump cannot be loaded: {errors}");
    Ok((dump.matches("\"fill-").count(), (!output.status.success()).then_some(errors)))
}

async fn recover(dir: &Path, flags: &[&str]) -> Result<String> {
    understudy(&[&["recover", "--replace", "--data-dir", &dir.display().to_string()], flags].concat()).await
}

async fn ensure_all_values(cluster: &mut Cluster) -> Result<()> {
    cluster.start_node("n1")?;
    at(cluster, &["put", "later", "1", "--timeout", "60s"]).await?;
    assert_eq!(at(cluster, &["dump"]).await?.matches("\"fill-").count(), VALUES + 1);
    cluster.kill9("n1")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_complete_wal_replaces_a_store_which_is_kept() -> Result<()> {
    let (mut cluster, dir) = stopped().await?;
    // A missing store is also what an interrupted rebuild leaves.
    let faults = [("store/MANIFEST-N", Harm::Deleted), ("store/N.sst", Harm::FlippedBit), ("store", Harm::Deleted)];
    for (kind, fault) in faults {
        cluster.revert("n1")?;
        harm(&dir, kind, fault)?;
        let disk = tempfile::tempdir_in(cluster.dir())?;
        fs::rename(dir.join("wal"), disk.path())?;
        std::os::unix::fs::symlink(disk.path(), dir.join("wal"))?;
        fs::create_dir_all(dir.join("damaged.1/store"))?;
        let old = contents(&dir.join("store"))?;

        assert_eq!(salvage(&dir).await?, (VALUES + 1, None), "{kind}");
        ensure!(recover(&dir, &[]).await?.contains("rebuilt"), "{kind}");
        ensure!(recover(&dir, &["--yes"]).await?.contains("rebuilt"), "{kind}");
        ensure_all_values(&mut cluster).await?;
        ensure!(contents(&dir.join("damaged.2/store"))? == old, "{kind}: the old store was not kept");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_complete_wal_the_salvage_gives_the_rest_and_fails() -> Result<()> {
    let (cluster, dir) = stopped().await?;
    let faults = [
        ("store/MANIFEST-N", Harm::Deleted, VALUES + 1, "intact table files"),
        ("store/N.sst", Harm::CutShort, 1, "intact table files"),
        ("store", Harm::Deleted, VALUES - 1, "are skipped"),
        ("wal", Harm::Deleted, VALUES, "has no WAL"),
        ("wal/N.history", Harm::FlippedBit, VALUES, "history is damaged"),
        ("wal/watermark", Harm::Deleted, VALUES + 1, "watermark is missing"),
    ];
    for (kind, fault, values, named) in faults {
        cluster.revert("n1")?;
        fs::remove_file(&segments(&dir.join("wal"))?[0])?;
        harm(&dir, kind, fault)?;

        let data = || anyhow::Ok([contents(&dir.join("store"))?, contents(&dir.join("wal"))?]);
        let before = data()?;
        let refusal = recover(&dir, &["--yes"]).await.err().context(kind)?.to_string();
        ensure!(refusal.contains("--salvage"), "{kind}: {refusal}");
        ensure!(data()? == before, "{kind}: the data was changed");

        let (found, errors) = salvage(&dir).await?;
        assert_eq!(found, values, "{kind}: {errors:?}");
        ensure!(errors.as_ref().is_some_and(|errors| errors.contains(named)), "{kind}: {errors:?}");
    }

    cluster.revert("n1")?;
    Harm::FlippedBit.inflict(&segments(&dir.join("wal"))?[0], 75)?;
    assert_eq!(salvage(&dir).await?, (VALUES + 1, None), "the store has the commits of that segment");
    for (kind, named) in
        [("store/N.sst", "after \"fill-stored-1\" and before \"fill-stored-3\""), ("store", "is damaged at")]
    {
        harm(&dir, kind, Harm::FlippedBit)?;
        let (found, errors) = salvage(&dir).await?;
        assert_eq!(found, VALUES, "{kind}: {errors:?}");
        ensure!(errors.as_ref().is_some_and(|errors| errors.contains(named)), "{kind}: {errors:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_users_are_given_up_only_on_request_and_only_without_a_raft_log() -> Result<()> {
    let (mut cluster, dir) = stopped().await?;
    ensure!(recover(&dir, &["--yes", "--without-users"]).await.is_err(), "an intact Raft log was given up");

    for lost in [&["raft/N.log"][..], &["raft", "store/CURRENT", "promises"]] {
        cluster.revert("n1")?;
        for kind in lost {
            harm(&dir, kind, Harm::Deleted)?;
        }

        let refusal = recover(&dir, &["--yes"]).await.err().context("a refusal")?.to_string();
        ensure!(refusal.contains("--without-users"), "{refusal}");
        for flags in [&["--without-users"][..], &["--without-users", "--yes"]] {
            let text = recover(&dir, flags).await?;
            ensure!(text.contains("access control and the settings are gone"), "{text}");
        }
        ensure_all_values(&mut cluster).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_on_a_missing_disk_is_not_rebuilt() -> Result<()> {
    let (cluster, dir) = stopped().await?;
    fs::remove_dir_all(dir.join("store"))?;
    std::os::unix::fs::symlink(dir.join("absent"), dir.join("store"))?;

    let refusal = recover(&dir, &["--yes"]).await.err().context("a refusal")?.to_string();
    for said in [refusal, recover(&dir, &[]).await?] {
        ensure!(said.contains("mount its disk"), "{said}");
    }
    cluster.finish().await
}
