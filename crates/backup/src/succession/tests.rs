//! A new cluster and the notes of an old one, under a clock that only pauses move.

use std::time::Duration;

use understudy_rules::settings::Settings;
use understudy_rules::state::HistoryEntry;
use understudy_types::{Incarnation, Lsn, NodeId, Position, SegmentSize, TimelineId, TimelineSwitch};

use super::*;
use crate::follow::source::{Source, SourceWatch};
use crate::repository::lifecycle::{EndNote, EndReason, LivenessNote};

const OLD: SystemId = SystemId::new(1);
const NEW: SystemId = SystemId::new(2);
const REPLACE: Order =
    Order { method: RestoreMethod::Promote, intent: Some(Intent::Replace), accepts_loss: false, has_target: false };

struct Fixture {
    dir: tempfile::TempDir,
    old: Repository,
    data: NewCluster,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let old = Repository::open(&format!("file://{}", dir.path().display()), OLD, Default::default()).unwrap();
        let start = SegmentSize::MIN.log_start();
        let first = HistoryEntry {
            switch: TimelineSwitch { timeline: TimelineId::FIRST, parent: TimelineId::NONE, switch_lsn: start },
            safe_lsn: start,
            node: NodeId::new(1),
            incarnation: Incarnation::new(1),
            reason: "new cluster".to_owned(),
            time_ms: 0,
            rewind: None,
        };
        let data = NewCluster {
            system_id: NEW,
            old_system_id: OLD,
            segment_size: SegmentSize::MIN,
            end: Position::new(TimelineId::FIRST, Lsn::new(2 << 20)),
            last_time_us: 0,
            history: vec![first],
            settings: Settings { archive_url: old.url().to_owned(), ..Settings::default() },
            old_archive_command: String::new(),
            reason: String::new(),
            former_members: Default::default(),
            access: Default::default(),
            predecessor: None,
            slots_need: None,
            version: Default::default(),
            rewind: None,
        };
        old.put_history(&data.history).await.unwrap();
        Self { dir, old, data }
    }

    /// Stores the history of a cluster that was made from the old one, without a note.
    async fn store_child(&self, child: SystemId, created_ms: i64) {
        let switch =
            TimelineSwitch { timeline: TimelineId::new(2), parent: TimelineId::FIRST, switch_lsn: self.data.end.lsn };
        let reason = format!("restored from file:///a, cluster {OLD}, up to 0/100");
        let first = self.data.history[0].clone();
        let history = [first.clone(), HistoryEntry { switch, reason, time_ms: created_ms, ..first }];
        self.old.of_other(child).put_history(&history).await.unwrap();
    }

    /// The refusal, or the warnings.
    async fn verdict(&self, order: Order) -> Result<String, String> {
        let gathered = gather(&self.attempt(order).inquiry(Some(&self.data))).await;
        judge(order, gathered.findings).map(|(_, warnings)| warnings.concat()).map_err(|why| why.to_string())
    }

    fn attempt(&self, order: Order) -> Succession {
        Succession::new(order, self.old.clone(), None, None)
    }

    async fn step(&self, attempt: &mut Succession) -> Result<Option<SuccessionOutcome>, SuccessionError> {
        attempt.step(self.data.clone(), Vec::new(), |_| Ok(())).await
    }

    async fn record_end(&self, ending: EndReason, end: Position) {
        self.old.note_begun(ending).await.unwrap();
        self.old.note_end(ending, EndNote { end, settings: self.data.settings.clone() }).await.unwrap();
    }

    /// Returns the outcome, and the number of steps.
    async fn settle(&self, attempt: &mut Succession) -> (Result<SuccessionOutcome, SuccessionError>, usize) {
        let mut steps = 0;
        loop {
            steps += 1;
            if let Some(outcome) = self.step(attempt).await.transpose() {
                return (outcome, steps);
            }
            while !attempt.is_due().await {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reading_does_not_use_up_the_time_for_an_answer() {
    let fixture = Fixture::new().await;
    let mut attempt = fixture.attempt(REPLACE);
    assert!(fixture.step(&mut attempt).await.unwrap().is_none());

    attempt.is_due().await;
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(fixture.step(&mut attempt).await.unwrap().is_none(), "the fate may have been read before the answer");

    fixture.record_end(EndReason::Claim(NEW), fixture.data.end).await;
    assert!(attempt.is_due().await);
    assert!(fixture.step(&mut attempt).await.unwrap().unwrap().is_complete);
}

#[tokio::test(start_paused = true)]
async fn a_silent_cluster_costs_two_steps_and_one_list_for_each_interval() {
    let fixture = Fixture::new().await;
    let began = Instant::now();
    let before = fixture.old.answers();
    let (settled, steps) = fixture.settle(&mut fixture.attempt(REPLACE)).await;

    assert!(!settled.unwrap().is_complete);
    assert_eq!(began.elapsed().as_secs(), 12);
    assert_eq!(steps, 2);
    // In a directory, a list takes two requests.
    let requests = fixture.old.answers() - before;
    assert!(requests <= 2 * 24 + 20, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn an_answer_ends_the_pause() {
    let fixture = Fixture::new().await;
    let mut attempt = fixture.attempt(REPLACE);
    fixture.step(&mut attempt).await.unwrap();
    assert!(!attempt.is_due().await);

    fixture.old.note_begun(EndReason::Claim(NEW)).await.unwrap();
    assert!(attempt.is_due().await);
}

#[tokio::test(start_paused = true)]
async fn wal_that_follows_its_recorded_end_is_looked_for_ever_more_rarely() {
    let fixture = Fixture::new().await;
    fixture.record_end(EndReason::Demotion(1), Position::new(TimelineId::FIRST, Lsn::new(3 << 20))).await;
    let (settled, steps) = fixture.settle(&mut fixture.attempt(REPLACE)).await;

    assert!(settled.unwrap_err().to_string().contains("its last commits have not arrived"));
    assert_eq!(steps, 12);
}

#[tokio::test(start_paused = true)]
async fn unreadable_notes_stop_a_server_and_any_attempt_that_has_made_a_claim() {
    let fixture = Fixture::new().await;
    std::os::unix::fs::symlink("nowhere", fixture.dir.path().join(format!("{OLD}/fate"))).unwrap();

    for (method, announced_as, goes_on) in [
        (RestoreMethod::RestoreFrom, None, false),
        (RestoreMethod::Restore, Some(NEW), false),
        (RestoreMethod::Restore, None, true),
    ] {
        let mut attempt = Succession::new(Order { method, ..REPLACE }, fixture.old.clone(), None, announced_as);
        assert_eq!(attempt.check().await.is_ok(), goes_on, "{method:?} as {announced_as:?}");
        assert_eq!(fixture.step(&mut attempt).await.is_ok(), goes_on, "{method:?} as {announced_as:?}");
    }
}

#[tokio::test]
async fn a_newer_cluster_stops_a_recovery_unless_the_old_one_has_run_beside_it_or_dismissed_it() {
    let [staging, heir] = [3, 4].map(SystemId::new);
    let recover = Order { method: RestoreMethod::Recover, ..REPLACE };
    let fixture = Fixture::new().await;
    let seen =
        LivenessNote { time_ms: 3_600_000, archive_url: fixture.old.url().to_owned(), ..LivenessNote::default() };
    fixture.old.note_seen(&seen).await.unwrap();

    fixture.store_child(staging, 1).await;
    assert!(fixture.verdict(recover).await.unwrap().contains(&format!("may accept writes, too: {staging}")));
    assert!(fixture.verdict(REPLACE).await.is_err());

    fixture.store_child(heir, seen.time_ms).await;
    let named = format!("the newer cluster {heir}");
    assert!(fixture.verdict(recover).await.unwrap_err().contains(&named));
    for order in [Order { accepts_loss: true, ..recover }, Order { method: RestoreMethod::Restore, ..REPLACE }] {
        assert!(fixture.verdict(order).await.unwrap().contains(&named), "{order:?}");
    }

    fixture.old.note_successor(heir, SuccessorKind::Dismissed).await.unwrap();
    assert!(!fixture.verdict(recover).await.unwrap().contains(&heir.to_string()));
}

#[tokio::test]
async fn a_claim_is_called_a_replacement_only_if_its_cluster_has_run() {
    let claimant = SystemId::new(3);
    let fixture = Fixture::new().await;
    fixture.old.note_successor(claimant, SuccessorKind::Replaces).await.unwrap();
    let status = async |own| {
        let source = Source::read(&fixture.old, own).await.unwrap();
        SourceWatch::default().problem(&source, fixture.old.url(), Lsn::INVALID, 0).unwrap()
    };

    assert!(status(Some(claimant)).await.contains("repeat: understudy promote --replace"));
    assert!(status(None).await.contains("is not known to have run"));
    assert!(fixture.verdict(REPLACE).await.unwrap_err().contains("is not known to have run"));

    fixture.store_child(claimant, 1).await;
    assert!(status(None).await.contains("has replaced this one"));
    assert!(fixture.verdict(REPLACE).await.unwrap_err().contains("has replaced this one"));
}

#[tokio::test]
async fn a_replacement_whose_nodes_have_their_own_archives_stops_a_server_that_would_restore_again() {
    let heir = SystemId::new(3);
    let automatic = Order { method: RestoreMethod::RestoreFrom, ..REPLACE };
    let fixture = Fixture::new().await;
    fixture.old.note_successor(heir, SuccessorKind::Replaces).await.unwrap();
    assert!(fixture.verdict(automatic).await.is_ok());

    fixture.old.of_other(heir).below("a").put_history(&fixture.data.history).await.unwrap();
    assert!(fixture.verdict(automatic).await.unwrap_err().contains("has replaced this one"));
}

#[tokio::test]
async fn a_recovery_does_without_the_last_liveness_note() {
    let fixture = Fixture::new().await;
    std::fs::create_dir_all(fixture.dir.path().join(format!("{OLD}/fate"))).unwrap();
    std::fs::write(fixture.dir.path().join(format!("{OLD}/fate/1.seen")), "rotten").unwrap();

    let warnings = fixture.verdict(Order { method: RestoreMethod::Recover, ..REPLACE }).await.unwrap();
    assert!(warnings.contains("not known when the old cluster was last seen"), "{warnings}");
}
