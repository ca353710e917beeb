//! All four ways to a new cluster know the same about the old one (INV-REPLACED).

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use futures::{StreamExt, TryStreamExt, stream};
use understudy_backup::repository::lifecycle::{LivenessNote, Outcome};
use understudy_backup::repository::{Encryption, Repository};
use understudy_types::{ClusterVersion, Lsn, SystemId, unix_ms};

use super::archive::Archive;
use super::fences::{one_node, shell, with_backup};
use super::recovery::{elsewhere, understudy};
use crate::membership::members::at;

const OTHER: SystemId = SystemId::new(0xabc);
const REPLACED: &str = "cluster 0000000000000abc has replaced this one";
const NEWER: &str = "the newer cluster 0000000000000abc";
const UNKNOWN: &str = "not known what has become of the old cluster";
/// Each case runs two servers, which mostly wait for an answer to their claim.
const CONCURRENT_CASES: usize = 4;

#[derive(Debug, Clone, Copy)]
enum Evidence {
    Claim,
    ReplacementThatRan,
    DismissedClaim,
    PromotionAfterDemotion,
    PromotionWithoutIntent,
    MovedArchive,
    UnarchivedWal,
    DamagedNote,
    UnreadableLifecycle,
    CancelledDemotion,
    NewerCluster,
    HoleInWal,
    UnreadableReceived,
}

/// What is said, and one letter each for `restore`, `restore_from`, `promote` and `recover` with the intent to replace: `x`
/// refuses with these words, `w` warns with them, and `-` goes on without them.
const CASES: [(Evidence, &str, &str); 13] = [
    (Evidence::Claim, REPLACED, "xxxx"),
    (Evidence::ReplacementThatRan, REPLACED, "xxxx"),
    (Evidence::DismissedClaim, "dismissed the earlier attempt 0000000000000abc", "wxww"),
    (Evidence::PromotionAfterDemotion, REPLACED, "xxxx"),
    (Evidence::PromotionWithoutIntent, NEWER, "xxxx"),
    (Evidence::MovedArchive, "has moved its archive", "xxxx"),
    (Evidence::UnarchivedWal, "that the new one lacks", "wwww"),
    (Evidence::DamagedNote, UNKNOWN, "xxxx"),
    (Evidence::UnreadableLifecycle, UNKNOWN, "xxxx"),
    (Evidence::CancelledDemotion, "the demotion was taken back", "xxxx"),
    (Evidence::NewerCluster, NEWER, "xxxx"),
    (Evidence::HoleInWal, "is missing", "xxxx"),
    (Evidence::UnreadableReceived, "received/ cannot be read", "xxxx"),
];

impl Evidence {
    async fn plant(self, dir: &Path, old: SystemId) -> Result<()> {
        let url = format!("file://{}", dir.display());
        let repository = Repository::open(&url, old, Encryption::default())?;
        let notes = dir.join(format!("{old}/fate"));
        fs::create_dir_all(&notes)?;
        let note = |successor_kind| fs::write(notes.join(format!("{OTHER}.{successor_kind}")), "");

        match self {
            Self::Claim => note("replaces")?,
            Self::ReplacementThatRan => {
                note("replaces")?;
                repository.of_other(OTHER).put_history(&repository.history(None).await?).await?;
            }
            Self::DismissedClaim => note("replaces").and(note("dismissed"))?,
            Self::PromotionAfterDemotion => {
                repository.decide(1, Outcome::Promoted(OTHER)).await?;
            }
            Self::PromotionWithoutIntent => note("promoted")?,
            Self::MovedArchive => {
                let moved = LivenessNote {
                    archive_url: url + "-moved",
                    has_moved: true,
                    time_ms: unix_ms(),
                    ..LivenessNote::default()
                };
                repository.note_move(&moved, ClusterVersion::NEWEST).await?;
            }
            Self::UnarchivedWal => {
                let seen = LivenessNote { archive_url: url, written: Lsn::new(1 << 40), ..LivenessNote::default() };
                repository.note_seen(&seen, ClusterVersion::NEWEST).await?;
            }
            Self::DamagedNote => fs::write(notes.join("1.outcome"), "rotten")?,
            Self::UnreadableLifecycle => {
                fs::remove_dir_all(&notes)?;
                symlink("nowhere", &notes)?;
            }
            Self::CancelledDemotion => {
                repository.decide(1, Outcome::Cancelled { time_ms: unix_ms() }).await?;
            }
            Self::NewerCluster => {
                let mut history = repository.history(None).await?;
                let mut entry = history.last().context("a timeline")?.clone();
                entry.switch.parent = entry.switch.timeline;
                entry.switch.timeline = entry.switch.timeline.next();
                entry.reason = format!("restored from {url}, cluster {old}, up to 0/100");
                entry.time_ms = unix_ms();
                history.push(entry);
                repository.of_other(OTHER).put_history(&history).await?;
            }
            Self::HoleInWal => {
                let timeline = repository.history(None).await?.last().context("a timeline")?.switch.timeline;
                repository
                    .put_segment(timeline, &format!("{:08X}00000000000000F0", timeline.get()), "later".into())
                    .await?;
            }
            Self::UnreadableReceived => symlink("nowhere", dir.join(format!("{old}/received")))?,
        }
        Ok(())
    }
}

/// Whether the cluster was made, and what was said.
type Said = (bool, String);

async fn replace(arguments: &[&str]) -> Said {
    let outcome = understudy(&[arguments, &["--replace"]].concat()).await;
    (outcome.is_ok(), outcome.unwrap_or_else(|error| error.to_string()))
}

async fn restore(from: String, old: &str) -> Result<Said> {
    Ok(replace(&["restore", "--from", &from, "--system-id", old, "--data-dir", &format!("{from}-data")]).await)
}

async fn restore_from(from: String, old: &str) -> Result<Said> {
    let mut place =
        elsewhere(&["--auto-join", "--restore-from", &from, "--system-id", old, "--restore-intent=replace"])?;
    let members = format!("s={}", place.peer_address("s"));
    place.launch_mut("s").set_flag("--initial-cluster", &members);
    place.start_node("s")?;

    let verdict = || {
        let log = place.log("s");
        let is_made = log.contains("the restore has ended");
        (is_made || log.contains("no cluster was created")).then_some((is_made, log))
    };
    let said = place.wait_for("a verdict", WAIT_MAX, |_| verdict()).await?;
    place.kill9("s")?;
    place.finish().await?;
    Ok(said)
}

async fn promote(from: String, old: &str) -> Result<Said> {
    let mut place = elsewhere(&["--standby-of", &from, "--system-id", old])?;
    place.start_node("s")?;
    place.wait_for("s to follow", WAIT_MAX, |view| view.answer("s")?.recovery.as_ref()?.position).await?;

    let said = replace(&["promote", "--endpoints", place.address("s"), "--timeout=60s"]).await;
    place.kill9("s")?;
    place.finish().await?;
    Ok(said)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_way_knows_each_kind_of_evidence() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    let old = &cluster.client("n1", WAIT_MAX).status().await?.system_id;
    cluster.stop_node("n1").await?;
    shell(&cluster, "mv archive pristine")?;
    let path = |evidence: Evidence, way: &str| cluster.dir().join(format!("{evidence:?}-{way}")).display().to_string();

    // A survivor reads only its archive_url. Every way writes a claim, so each gets a copy of the repository.
    let mut recoveries = Vec::new();
    for (evidence, _, _) in CASES {
        shell(&cluster, &format!("cp -a pristine archive; cp -a '{}' survivor", cluster.data_dir("n1").display()))?;
        evidence.plant(archive.dir(), old.parse()?).await?;
        shell(&cluster, &format!("for way in restore server standby; do cp -a archive {evidence:?}-$way; done"))?;
        let survivor = cluster.dir().join("survivor");
        recoveries.push(replace(&["recover", "--yes", "--data-dir", survivor.to_str().context("a path")?]).await);
        shell(&cluster, "rm -r archive survivor")?;
    }

    let checks = CASES.into_iter().zip(recoveries).map(|((evidence, words, expected), recovered)| async move {
        let (restored, automatic, promoted) = tokio::try_join!(
            restore(path(evidence, "restore"), old),
            restore_from(path(evidence, "server"), old),
            promote(path(evidence, "standby"), old)
        )?;
        let all = [restored, automatic, promoted, recovered];
        let found = String::from_iter(all.iter().map(|(is_made, said)| match (is_made, said.contains(words)) {
            (true, true) => 'w',
            (true, false) => '-',
            (false, true) => 'x',
            (false, false) => '?',
        }));
        ensure!(found == expected, "{evidence:?}: {found} instead of {expected}: {all:#?}");
        Ok(())
    });
    stream::iter(checks).buffer_unordered(CONCURRENT_CASES).try_collect::<()>().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_needs_consent_while_the_mount_of_its_repository_is_missing() -> Result<()> {
    for mode in ["archive_mode=on", "archive_mode=always"] {
        let mut cluster = Cluster::start(&one_node()).await?;
        cluster.wait_settled().await?;
        at(&cluster, &["config", "set", mode]).await?;
        let archive = Archive::begin(&cluster).await?;
        at(&cluster, &["put", "first", "value"]).await?;
        archive.wait_complete(&cluster).await?;
        cluster.stop_node("n1").await?;

        let survivor = cluster.dir().join("survivor").display().to_string();
        for (change, flags, expected) in [
            ("true", &[][..], (true, false)),
            ("rm -r archive/*", &[], (false, true)),
            ("true", &["--allow-data-loss"], (true, true)),
            ("rm -r archive", &[], (false, true)),
        ] {
            let copy = format!("rm -rf survivor; cp -a '{}' survivor", cluster.data_dir("n1").display());
            shell(&cluster, &format!("{copy}; {change}"))?;
            let (is_made, said) = replace(&[&["recover", "--yes", "--data-dir", &survivor], flags].concat()).await;
            ensure!((is_made, said.contains(UNKNOWN)) == expected, "{mode}, {change}, {flags:?}: {said}");
        }
        cluster.finish().await?;
    }
    Ok(())
}
