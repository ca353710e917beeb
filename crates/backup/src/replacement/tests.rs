//! A new cluster and the notes of an old one, under a clock that only pauses move.

use std::collections::BTreeSet;

use understudy_rules::replacement::{Intent, RestoreMethod};
use understudy_rules::settings::Settings;
use understudy_rules::state::HistoryEntry;
use understudy_types::{Incarnation, Lsn, NodeId, Position, SegmentSize, TimelineId, TimelineSwitch};

use super::*;
use crate::follow::source::{Source, SourceWatch};
use crate::repository::lifecycle::{EndNote, EndReason};

const OLD: SystemId = SystemId::new(1);
const NEW: SystemId = SystemId::new(2);
const REPLACE: Request = Request {
    method: RestoreMethod::Promote,
    intent: Some(Intent::Replace),
    accepts_loss: false,
    named: BTreeSet::new(),
    has_target: false,
};

/// Data that never grows. `meanwhile` runs while it catches up, and gets the number of that step.
struct Data<'a, F> {
    cluster: &'a NewCluster,
    steps: usize,
    meanwhile: F,
}

impl<F: AsyncFnMut(usize)> PausedData for Data<'_, F> {
    async fn catch_up(&mut self) -> Result<CaughtUp, DataError> {
        self.steps += 1;
        (self.meanwhile)(self.steps).await;
        Ok(CaughtUp { cluster: self.cluster.clone(), has_grown: false, evidence: LocalEvidence::default() })
    }

    fn remember(&mut self, _: SystemId) -> Result<(), DataError> {
        Ok(())
    }

    fn show_claim(&mut self, _: Claim) {}
}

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

    async fn record_end(&self, ending: EndReason, end: Position) {
        self.old.note_begun(ending).await.unwrap();
        let ended = EndNote { end, settings: self.data.settings.clone(), is_partial: false };
        self.old.note_end(ending, ended).await.unwrap();
    }

    /// Returns the outcome, and the number of steps.
    async fn promote(&self, request: Request, meanwhile: impl AsyncFnMut(usize)) -> (Result<Promoted, String>, usize) {
        let mut data = Data { cluster: &self.data, steps: 0, meanwhile };
        let outcome = Replacement::new(request, self.old.clone(), None, None).promote(&mut data).await;
        (outcome.map_err(|error| error.to_string()), data.steps)
    }

    async fn claim(&self, claimant: SystemId) {
        self.old.note_successor(claimant, SuccessorKind::Replaces).await.unwrap();
    }

    fn has_note(&self, name: &str) -> bool {
        self.dir.path().join(format!("{OLD}/fate/{name}")).exists()
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_dismissal_of_an_operator_stops_restore_from() {
    let earlier = SystemId::new(3);
    let member = Some(NodeId::new(1));
    for (survivor, is_unfenced, is_refused) in [(member, false, false), (member, true, true), (None, false, true)] {
        let fixture = Fixture::new().await;
        let predecessor = Predecessor {
            system_id: OLD,
            successor_kind: Some(SuccessorKind::Replaces),
            repositories: vec![fixture.old.url().to_owned()],
            is_encrypted: false,
            survivor,
        };
        announce(&predecessor, earlier, None).await.unwrap();
        if is_unfenced {
            let notes = [Note::own(NoteKind::Unfence, OLD, earlier)];
            fixture.old.put_notes(&notes).await.unwrap();
        }
        fixture.old.note_successor(earlier, SuccessorKind::Dismissed).await.unwrap();

        let (outcome, _) =
            fixture.promote(Request { method: RestoreMethod::RestoreFrom, ..REPLACE }, async |_| {}).await;
        assert_eq!(outcome.is_err(), is_refused, "{survivor:?}, {is_unfenced}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reading_does_not_use_up_the_time_for_an_answer() {
    let fixture = Fixture::new().await;
    let meanwhile = async |step| match step {
        2 => tokio::time::advance(Duration::from_secs(60)).await,
        3 => fixture.record_end(EndReason::Claim(NEW), fixture.data.end).await,
        _ => {}
    };
    assert!(fixture.promote(REPLACE, meanwhile).await.0.unwrap().is_complete);
}

#[tokio::test(start_paused = true)]
async fn a_partial_end_promises_only_the_commits_at_level_on() {
    let fixture = Fixture::new().await;
    let meanwhile = async |step| {
        if step == 2 {
            let ended = EndNote { end: fixture.data.end, settings: fixture.data.settings.clone(), is_partial: true };
            fixture.old.note_begun(EndReason::Claim(NEW)).await.unwrap();
            fixture.old.note_end(EndReason::Claim(NEW), ended).await.unwrap();
        }
    };
    let promoted = fixture.promote(REPLACE, meanwhile).await.0.unwrap();

    assert!(!promoted.is_complete);
    let [(_, warning)] = promoted.warnings.as_slice() else { panic!("{promoted:?}") };
    assert!(warning.ends_with("at level on, and may lack those of lower levels"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_cluster_costs_three_steps_and_one_list_for_each_interval() {
    let fixture = Fixture::new().await;
    let began = Instant::now();
    let before = fixture.old.answers();
    let (promoted, steps) = fixture.promote(REPLACE, async |_| {}).await;

    assert!(!promoted.unwrap().is_complete);
    assert_eq!(began.elapsed().as_secs(), 12);
    assert_eq!(steps, 3);
    // In a directory, a list takes two requests.
    let requests = fixture.old.answers() - before;
    assert!(requests <= 2 * 24 + 3 * 15, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn an_answer_ends_the_wait_of_a_restore_to_a_target() {
    let fixture = Fixture::new().await;
    let began = Instant::now();
    let answering = async {
        sleep(Duration::from_secs(3)).await;
        fixture.old.note_begun(EndReason::Claim(NEW)).await.unwrap();
    };
    let ((promoted, _), ()) =
        tokio::join!(fixture.promote(Request { has_target: true, ..REPLACE }, async |_| {}), answering);

    assert!(!promoted.unwrap().is_complete);
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn wal_that_follows_its_recorded_end_is_looked_for_ever_more_rarely() {
    let fixture = Fixture::new().await;
    fixture.record_end(EndReason::Demotion(1), Position::new(TimelineId::FIRST, Lsn::new(3 << 20))).await;
    let (promoted, steps) = fixture.promote(REPLACE, async |_| {}).await;

    assert!(promoted.unwrap_err().contains("its last commits have not arrived"));
    assert!(steps <= 12, "{steps} steps");
    assert!(!fixture.has_note(&format!("{NEW}.replaces")));
}

#[tokio::test(start_paused = true)]
async fn notes_that_cannot_be_read_need_consent() {
    let fixture = Fixture::new().await;
    std::os::unix::fs::symlink("nowhere", fixture.dir.path().join(format!("{OLD}/fate"))).unwrap();

    assert!(fixture.promote(REPLACE, async |_| {}).await.0.unwrap_err().contains("not known what has become"));
    let promoted = fixture.promote(Request { accepts_loss: true, ..REPLACE }, async |_| {}).await.0.unwrap();
    assert!(promoted.warnings.iter().any(|(_, text)| text.contains("was not told")), "{promoted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_consent_fences_the_rivals_that_it_has_seen_and_no_later_one() {
    let [earlier, later] = [3, 4].map(SystemId::new);
    let fixture = Fixture::new().await;
    fixture.claim(earlier).await;
    assert!(fixture.promote(REPLACE, async |_| {}).await.0.unwrap_err().contains(&earlier.to_string()));
    assert!(!fixture.has_note(&format!("{NEW}.replaces")));

    let meanwhile = async |step| {
        if step == 2 {
            fixture.claim(later).await;
        }
    };
    let refusal = fixture.promote(Request { accepts_loss: true, ..REPLACE }, meanwhile).await.0.unwrap_err();
    assert!(refusal.contains(&later.to_string()), "{refusal}");
    assert!(fixture.has_note(&format!("{earlier}.{NEW}.replaces")));
    assert!(!fixture.has_note(&format!("{later}.{NEW}.replaces")));
}

#[tokio::test(start_paused = true)]
async fn no_cluster_is_made_once_its_claim_is_dismissed_or_it_is_fenced_itself() {
    let other = SystemId::new(3);
    let dismissal = Note::own(NoteKind::Dismissal, OLD, NEW);
    let fence = Note { kind: NoteKind::Claim, cluster: NEW, other, directory: OLD };
    for note in [dismissal, fence] {
        let fixture = Fixture::new().await;
        let meanwhile = async |step| {
            if step == 2 {
                fixture.old.put_notes(&[note]).await.unwrap();
            }
        };
        let refusal = fixture.promote(Request { accepts_loss: true, ..REPLACE }, meanwhile).await.0.unwrap_err();
        assert!(refusal.contains("is void"), "{note:?}: {refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repetition_takes_its_own_claim_for_no_rival() {
    let attempt = SystemId::new(3);
    let fixture = Fixture::new().await;
    fixture.claim(attempt).await;

    let mut data = Data { cluster: &fixture.data, steps: 0, meanwhile: async |_| {} };
    let promoted = Replacement::new(REPLACE, fixture.old.clone(), None, Some(attempt)).promote(&mut data).await;
    assert_eq!(promoted.unwrap().cluster.system_id, attempt);

    let status = async |own| {
        let source = Source::read(&fixture.old, own).await.unwrap();
        SourceWatch::default().problem(&source, fixture.old.url(), Lsn::INVALID, 0).unwrap()
    };
    assert!(status(Some(attempt)).await.contains("repeat: understudy promote --replace"));
    assert!(status(None).await.contains("has replaced this one"));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_liveness_note_is_only_a_warning() {
    let fixture = Fixture::new().await;
    std::fs::create_dir_all(fixture.dir.path().join(format!("{OLD}/fate"))).unwrap();
    std::fs::write(fixture.dir.path().join(format!("{OLD}/fate/1.seen")), "rotten").unwrap();

    let warnings = fixture.promote(REPLACE, async |_| {}).await.0.unwrap().warnings;
    assert!(
        warnings.iter().any(|(_, text)| text.contains("not known when the old cluster was last seen")),
        "{warnings:?}"
    );
}
