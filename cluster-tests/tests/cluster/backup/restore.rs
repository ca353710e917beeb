//! Restores a cluster that had failovers under load to many moments. Each restore must have exactly the commits up to its
//! moment.
//!
//! The record of the clients is the judge. A restored store still has the versions of the last minutes, so it is read as it
//! was after every single commit. The history checker then treats these reads like those of a node.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use cluster_tests::checker;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::history::{Consistency, History, Nanos, Read};
use cluster_tests::node_client::random_request_id;
use cluster_tests::process::{run, server_binary};
use cluster_tests::recorder::{Recorder, read};
use cluster_tests::scenario::{SOME, Scenario, caught_up};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{mpsc, watch};
use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::restore::{Request, RestoreProgress, Target, TargetAction, restore, time_text};
use understudy_rules::replacement::Intent;
use understudy_store::{RocksConfig, RocksStore, Store};
use understudy_testkit::random::Random;
use understudy_types::{Lsn, Position, RequestId};
use understudy_wal::{DecodedRecord, OfflineLog, ReadOnlyFiles, Record};

use crate::backup::archive::Archive;
use crate::backup::wal::understudy;

const FAILOVERS: usize = 3;
const RESTORES_BY_TIME: usize = 10;
const RESTORES_BY_LSN: usize = 7;
/// Restores that run at the same time.
const PARALLEL_MAX: usize = 4;
const RESTORE_POINT: &str = "before the second backup";
const LOOK_INTERVAL: Duration = Duration::from_millis(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A look at the clock by somebody who may later want to restore this moment.
#[derive(Debug, Clone, Copy)]
struct Look {
    began: Nanos,
    time_us: i64,
    ended: Nanos,
}

/// The cluster that is lost, and everything that is known about it.
struct Lost {
    archive: Archive,
    recorder: Arc<Recorder>,
    history: History,
    /// The keys that the clients have written.
    keys: Vec<String>,
    /// The records in the WAL, in their order.
    records: Vec<DecodedRecord>,
    looks: Vec<Look>,
}

impl Look {
    fn now(recorder: &Recorder) -> Result<Self> {
        let began = recorder.now();
        let time_us = i64::try_from(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_micros())?;
        Ok(Self { began, time_us, ended: recorder.now() })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_three_failovers_is_restored_exactly_to_any_moment() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let seed = u64::from(u16::from_le_bytes(random_request_id()[..2].try_into()?));
    let outcome = async {
        let mut lost = Lost::run(dir.path()).await?;
        lost.restore_all(&mut Random::new(seed)).await
    };
    let outcome = outcome.await;
    if outcome.is_err() {
        println!("seed {seed}; the data is kept in {}", dir.keep().display());
    }
    outcome
}

impl Lost {
    /// Runs a cluster through failovers under load. It makes a backup at the beginning and another one in the middle.
    async fn run(dir: &Path) -> Result<Self> {
        let options = Options { dir: Some(dir.to_owned()), ..Options::default() };
        let mut scenario = Scenario::start_with(&options).await?;
        let (recorder, keys) = (Arc::clone(&scenario.workload.recorder), scenario.workload.load.keys());
        let archive = Archive::begin(&scenario.cluster).await?;
        understudy(&scenario.cluster, &["backup", "create"])?;
        let (looking, mut looked) = mpsc::unbounded_channel();
        let clock = Arc::clone(&recorder);
        tokio::spawn(async move {
            while looking.send(Look::now(&clock)).is_ok() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        });
        for failover in 1..=FAILOVERS {
            scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
            if failover == 2 {
                understudy(&scenario.cluster, &["restore-point", RESTORE_POINT])?;
                understudy(&scenario.cluster, &["backup", "create"])?;
            }
            let (primary, timeline) = (scenario.cluster.wait_settled().await?, scenario.workload.progress().timeline());
            scenario.cluster.kill9(&primary)?;
            scenario.workload.wait_timeline_after(timeline, WAIT_MAX).await?;
            scenario.cluster.start_node(&primary)?;
            scenario.cluster.wait_rejoined(&primary, WAIT_MAX).await?;
        }
        scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
        looked.close();
        let mut looks = Vec::new();
        while let Some(look) = looked.recv().await {
            looks.push(look?);
        }
        // A time can be restored as soon as a later commit is archived.
        scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
        archive.wait_complete(&scenario.cluster).await?;
        let history = scenario.verdict().await?.history;
        let records = records(dir.join("n1").join("wal"))?;
        Ok(Self { archive, recorder, history, keys, records, looks })
    }

    async fn restore_all(&mut self, random: &mut Random) -> Result<()> {
        let targets = self.choose_targets(random)?;
        let lost = &*self;
        let restores = stream::iter(&targets).map(|target| lost.restore(target)).buffer_unordered(PARALLEL_MAX);
        let mut reads: Vec<Vec<Read>> = restores.try_collect().await?;
        reads.push(self.restore_as_a_user(random.pick(&self.looks).time_us).await?);
        let restored = reads.len();
        self.history.reads.extend(reads.into_iter().flatten());
        let violations = checker::check(&self.history);
        let first = violations.first().map(ToString::to_string).unwrap_or_default();
        ensure!(violations.is_empty(), "{} violations; {first}", violations.len());
        println!("{restored} restores out of {} commits", self.history.acknowledged());
        Ok(())
    }

    fn choose_targets(&self, random: &mut Random) -> Result<Vec<Target>> {
        let (first, last) =
            (self.looks.first().context("a look")?.time_us, self.looks.last().context("a look")?.time_us);
        let reachable: Vec<_> = self.records.iter().filter(|record| (first..last).contains(&record.time_us)).collect();
        let request_id = |record: &&DecodedRecord| match &record.record {
            Record::Commit(commit) => commit.request_id,
            Record::EndOfRecovery { .. }
            | Record::Filler
            | Record::Noop
            | Record::GcHorizon(_)
            | Record::RestorePoint(_) => None,
        };
        let request_ids: Vec<RequestId> = reachable.iter().filter_map(request_id).collect();
        let mut targets = vec![Target::Name(RESTORE_POINT.parse()?), Target::RequestId(random.pick(&request_ids))];
        targets.extend((0..RESTORES_BY_TIME).map(|_| Target::Time(random.pick(&self.looks).time_us)));
        // One byte after its end, the next record is still incomplete.
        targets.extend((0..RESTORES_BY_LSN).map(|_| {
            let record = random.pick(&reachable);
            Target::Lsn(record.end.advance(random.pick(&[0, 1])))
        }));
        Ok(targets)
    }

    async fn restore(&self, target: &Target) -> Result<Vec<Read>> {
        let (url, target) = (self.archive.url(), target.clone());
        let request = Request { target, intent: Some(Intent::Copy), ..Request::everything(url) };
        let dir = tempfile::tempdir()?;
        let restored =
            restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::new(RestoreProgress::default())).await;
        let restored = restored.with_context(|| format!("cannot restore {}", request.target))?;
        self.check(&request.target, dir.path(), &restored.cluster)
    }

    /// The end of the last record that a restore must contain.
    fn end_of(&self, target: &Target) -> Option<Lsn> {
        let is_included = |record: &&DecodedRecord| match target {
            Target::Time(time_us) => record.time_us <= *time_us,
            Target::Lsn(lsn) => record.end <= *lsn,
            Target::Name(name) => record.record == Record::RestorePoint(name.clone()),
            Target::RequestId(id) => {
                matches!(&record.record, Record::Commit(commit) if commit.request_id == Some(*id))
            }
            Target::End | Target::Backup(_) => false,
        };
        self.records.iter().rfind(is_included).map(|record| record.end)
    }

    /// Checks where the restored data ends, and reads it as it was after each acknowledged commit, and as it is now.
    fn check(&self, target: &Target, data_dir: &Path, restored: &NewCluster) -> Result<Vec<Read>> {
        let end = restored.end.lsn;
        let expected = self.end_of(target).context("the target is not in the WAL")?;
        ensure!(end == expected, "{target}: restored up to {end} instead of {expected}");
        let look = self.looks.iter().find(|look| *target == Target::Time(look.time_us));
        let store = RocksStore::open(&RocksConfig::new(data_dir.join("store"), restored.system_id))?;
        let now = self.recorder.now();
        let read = |key: &str, at: Lsn, read_position: Position| {
            let found = store.get(key.as_bytes(), at)?;
            let seen = found.map(|found| (String::from_utf8_lossy(&found.value).into_owned(), found.version));
            let (key, node) = (key.to_owned(), format!("the restore to {target}"));
            let consistency = Consistency::Eventual;
            anyhow::Ok(Read { invoked: now, returned: now, key, consistency, node, seen, read_position })
        };
        let mut reads = Vec::new();
        for write in &self.history.writes {
            let Some(position) = write.acknowledgement().map(|acknowledgement| acknowledgement.position) else {
                continue;
            };
            let is_restored = position.lsn <= end;
            if is_restored {
                reads.push(read(&write.key, position.lsn, position)?);
            }
            if let Some(look) = look {
                // The clock of the clients agrees with the times in the WAL.
                let is_before = write.returned < look.began;
                let is_after = write.invoked > look.ended;
                let is_right = if is_restored { !is_after } else { !is_before };
                ensure!(is_right, "{target}: {} at {position} is restored: {is_restored}", write.value);
            }
        }
        for key in &self.keys {
            // Nothing newer is in the store.
            reads.push(read(key, Lsn::MAX, restored.end)?);
        }
        Ok(reads)
    }

    /// Restores with the command, and follows the text that it prints.
    async fn restore_as_a_user(&self, time_us: i64) -> Result<Vec<Read>> {
        let options = Options { names: vec!["a".into(), "b".into()], joining: vec!["b".into()], ..Options::default() };
        let mut cluster = Cluster::prepare(&options)?;
        let restore_into = |data_dir: &Path| {
            let mut command = Command::new(server_binary()?);
            command.args([
                "restore",
                "--replace",
                "--from",
                &self.archive.url(),
                "--to-time",
                &time_text(time_us),
                "--data-dir",
            ]);
            run(command.arg(data_dir))
        };
        let printed = restore_into(cluster.data_dir("a"))?;
        let restored = new_cluster::find(cluster.data_dir("a"))?.context("the directory has no new cluster")?;
        let reads = self.check(&Target::Time(time_us), cluster.data_dir("a"), &restored)?;

        for name in cluster.names() {
            cluster.launch_mut(&name).arguments = printed_arguments(&printed, &cluster, &name)?;
        }
        cluster.start_node("a")?;
        cluster.wait_for("a to accept writes", WAIT_MAX, |view| view.writable_primary()).await?;
        let put = understudy(&cluster, &["put", "after", "the restore"])?;
        cluster.start_node("b")?;
        cluster.wait_rejoined("b", WAIT_MAX).await?;
        caught_up(&cluster, Lsn::new(put["position"]["lsn"].as_u64().context("an LSN")?)).await?;
        let client = cluster.client("b", ANSWER_TIMEOUT);
        let after = read(&self.recorder, "b", &client, "after", Consistency::Eventual).await?;
        ensure!(after.seen.as_ref().is_some_and(|(value, _)| value == "the restore"), "{after:?}");
        for last in &reads[reads.len() - self.keys.len()..] {
            let found = read(&self.recorder, "b", &client, &last.key, Consistency::Eventual).await?;
            ensure!(found.seen == last.seen, "b has {:?} instead of {last:?}", found.seen);
        }

        // Now the repository has two clusters.
        self.archive.wait_complete(&cluster).await?;
        self.archive.wait_first_backup(&cluster).await?;
        let refused = restore_into(&cluster.dir().join("again")).err().context("a restore of two clusters")?;
        let (refused, NewCluster { system_id, old_system_id, .. }) = (format!("{refused:#}"), restored);
        let has_both = refused.contains(&format!("{system_id} (newest backup 2"))
            && refused.contains(&format!("which descends from {old_system_id}"))
            && refused.contains(&format!("{old_system_id} (newest backup 2"));
        ensure!(has_both, "{refused}");
        cluster.finish().await?;
        Ok(reads)
    }
}

fn records(wal: PathBuf) -> Result<Vec<DecodedRecord>> {
    let log = OfflineLog::find(Arc::new(ReadOnlyFiles), wal)?.context("there is no WAL")?;
    let mut records = Vec::new();
    log.visit(log.first(), |record| {
        records.push(record);
        ControlFlow::Continue(())
    })?;
    Ok(records)
}

/// The arguments of the server `name` in the text that `understudy restore` printed, with free ports.
fn printed_arguments(printed: &str, cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let line = printed.lines().filter(|line| line.starts_with("  understudy server ")).nth(usize::from(name != "a"));
    let line = line.with_context(|| format!("no command for {name} in:\n{printed}"))?;
    let file = cluster.dir().join(format!("{name}.toml"));
    let [a, b] = ["a", "b"].map(|name| cluster.peer_address(name));
    std::fs::write(&file, format!("name = '{name}'\ninitial_cluster = 'a={a},b={b}'\nauto_join = true\n"))?;

    let line = line.replace("PEER_ADDRESS_OF_THE_FIRST", a).replace("FILE", &file.display().to_string());
    let line = line.replace("EMPTY_DIR", &cluster.data_dir("b").display().to_string());
    let own =
        ["--listen", cluster.address(name), "--peer-listen", cluster.peer_address(name), "--disk-reserve", "16MiB"];
    Ok(line.split_whitespace().skip(1).chain(own).map(str::to_owned).collect())
}
