//! A restore contains exactly the commits up to its target.

use std::fs;

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use tokio::sync::watch;
use understudy_backup::new_cluster::NewCluster;
use understudy_backup::restore::{
    FollowedTimeline, Request, RestoreError, RestoreProgress, Target, TargetAction, dry_run, restore,
};
use understudy_rules::settings::Settings;
use understudy_types::data_dir::{FETCHED_WAL, LOCK};
use understudy_types::{Lsn, RequestId, TimelineHistory, TimelineId};

use crate::cluster::copy_of;
use crate::cluster::{Cluster, Made, content_of, is_on, settings};

/// Large enough that some commits begin a new segment.
const VALUE_BYTES: usize = 200_000;

#[derive(Debug, Clone)]
enum Step {
    Commit {
        key: u8,
        bytes: usize,
        is_delete: bool,
        has_id: bool,
    },
    /// The clock may go back, and may stand still.
    MoveClock(i64),
    MakeSafe,
    RestorePoint(u8),
    SwitchSegment,
    Archive,
    BackUp,
    FailOver,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => (0..8_u8, 1..VALUE_BYTES, prop::bool::weighted(0.2), any::<bool>())
            .prop_map(|(key, bytes, is_delete, has_id)| Step::Commit { key, bytes, is_delete, has_id }),
        6 => (-2..5_i64).prop_map(Step::MoveClock),
        3 => Just(Step::MakeSafe),
        1 => (0..3_u8).prop_map(Step::RestorePoint),
        1 => Just(Step::SwitchSegment),
        2 => Just(Step::Archive),
        1 => Just(Step::BackUp),
        1 => Just(Step::FailOver),
    ]
}

/// Which target a restore has: the number selects one of the commits, and an offset from it.
#[derive(Debug, Clone)]
struct Choice {
    kind: u8,
    commit: prop::sample::Index,
    offset: i64,
    exclusive: bool,
    timeline: u8,
}

fn choice() -> impl Strategy<Value = Choice> {
    let numbers = (0..5_u8, any::<prop::sample::Index>(), -1..2_i64, any::<bool>(), 0..6_u8);
    numbers.prop_map(|(kind, commit, offset, exclusive, timeline)| Choice { kind, commit, offset, exclusive, timeline })
}

async fn run(steps: &[Step]) -> Cluster {
    let mut cluster = Cluster::start().await;
    for (number, step) in (0_u8..).zip(steps) {
        match step {
            Step::Commit { key, bytes, is_delete, has_id } => {
                let value = format!("{number} {}", "x".repeat(*bytes));
                let id = has_id.then(|| RequestId::new([number + 1; 16]));
                cluster.commit(&format!("key-{key}"), (!is_delete).then_some(value), id).await;
            }
            Step::MoveClock(by_us) => cluster.move_clock(*by_us),
            Step::MakeSafe => drop(cluster.make_safe().await),
            Step::RestorePoint(number) => cluster.restore_point(&format!("point {number}")).await,
            Step::SwitchSegment => cluster.switch_segment().await,
            Step::Archive => cluster.archive().await,
            Step::BackUp => drop(cluster.back_up().await),
            Step::FailOver => cluster.fail_over().await,
        }
    }
    cluster
}

impl Choice {
    fn request(&self, cluster: &Cluster) -> Request {
        let made = &cluster.made[self.commit.index(cluster.made.len())];
        let target = match self.kind {
            0 => Target::End,
            1 => Target::Time(made.time_us + self.offset),
            2 => Target::Lsn(Lsn::new(made.position.lsn.get().saturating_add_signed(self.offset))),
            3 => match (made.request_id, &made.name) {
                (Some(id), _) => Target::RequestId(id),
                (None, Some(name)) => Target::Name(name.parse().unwrap()),
                (None, None) => Target::End,
            },
            _ => Target::Backup(cluster.backups[self.commit.index(cluster.backups.len())].id.clone()),
        };
        let timeline = match self.timeline {
            // A backup determines its timeline.
            _ if matches!(target, Target::Backup(_)) => FollowedTimeline::Latest,
            0 => FollowedTimeline::Current,
            number if usize::from(number) <= cluster.history.len() => {
                FollowedTimeline::Numbered(TimelineId::new(number.into()))
            }
            _ => FollowedTimeline::Latest,
        };
        let exclusive = self.exclusive && !matches!(target, Target::End | Target::Backup(_));
        Request { target, exclusive, timeline, ..copy_of(cluster.url()) }
    }
}

/// Whether the target of `request` names `made`.
fn is_named(request: &Request, made: &Made) -> bool {
    match &request.target {
        Target::RequestId(id) => made.request_id == Some(*id),
        Target::Name(name) => made.name.as_deref() == Some(name.as_str()),
        Target::End | Target::Time(_) | Target::Lsn(_) | Target::Backup(_) => false,
    }
}

/// The timelines that `request` follows. The restored data may end before the last one begins.
fn followed(request: &Request, cluster: &Cluster, restored: &NewCluster) -> TimelineHistory {
    match request.timeline {
        FollowedTimeline::Numbered(timeline) | FollowedTimeline::OfTarget(timeline) => {
            cluster.timelines().up_to(timeline)
        }
        FollowedTimeline::Current => cluster.timelines().up_to(restored.end.timeline),
        FollowedTimeline::Latest => cluster.timelines(),
    }
}

/// Whether `made` is restored, if it lies on the followed timelines.
fn is_included(request: &Request, cluster: &Cluster, restored: &NewCluster, made: &Made) -> bool {
    let order = match &request.target {
        Target::End => return made.position.lsn <= restored.end.lsn,
        Target::Time(time_us) => made.time_us.cmp(time_us),
        Target::Lsn(lsn) => made.position.lsn.cmp(lsn),
        Target::RequestId(_) | Target::Name(_) => {
            let timelines = followed(request, cluster, restored);
            let is_there = |other: &Made| is_on(&timelines, other.position) && other.position.lsn <= cluster.archived;
            let named = |other: &&Made| is_named(request, other) && is_there(other);
            made.position.cmp(&cluster.made.iter().rfind(named).unwrap().position)
        }
        Target::Backup(id) => {
            let backup = cluster.backups.iter().find(|backup| backup.id == *id).unwrap();
            made.position.lsn.cmp(&backup.at.lsn)
        }
    };
    order.is_lt() || (order.is_eq() && !request.exclusive)
}

async fn check(cluster: &Cluster, request: &Request) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().unwrap();
    let restored = match restore(
        request,
        TargetAction::Promote,
        dir.path(),
        &watch::Sender::new(RestoreProgress::default()),
    )
    .await
    {
        Ok(restored) => restored.cluster,
        Err(error) => {
            // Only a restore command needs the directory before the restore has a plan.
            let is_expected = |entry: fs::DirEntry| {
                request.restore_command.is_some() && [LOCK, FETCHED_WAL].iter().any(|name| entry.file_name() == *name)
            };
            let is_empty = dir.path().read_dir().unwrap().all(|entry| is_expected(entry.unwrap()));
            return check_refused(cluster, request, &error, is_empty);
        }
    };
    if request.restore_command.is_none() {
        let foreseen = dry_run(request, None).await.unwrap().cluster;
        prop_assert_eq!((foreseen.end, &foreseen.history), (restored.end, &restored.history));
    }
    let timelines = followed(request, cluster, &restored);
    prop_assert!(restored.end.timeline <= timelines.latest());
    let expected = cluster.content(&timelines, |made| is_included(request, cluster, &restored, made));
    let found = content_of(dir.path().to_owned(), restored.system_id, restored.history.clone()).await;
    prop_assert!(found == expected, "{request:?}: restored up to {}", restored.end);
    Ok(())
}

/// Nothing is refused that the repository has, and nothing is written before.
fn check_refused(
    cluster: &Cluster,
    request: &Request,
    error: &RestoreError,
    is_empty: bool,
) -> Result<(), TestCaseError> {
    prop_assert!(is_empty, "{request:?}: written before {error}");
    let timelines = cluster.timelines();
    let usable = cluster.backups.iter().filter(|backup| is_on(&timelines, backup.at));
    let oldest = usable.map(|backup| backup.at.lsn).min();
    // Those that can be restored along the latest timeline, and later ones that prove that nothing is missing before.
    let is_archived = |made: &&Made| is_on(&timelines, made.position) && made.position.lsn <= cluster.archived;
    let archived: Vec<&Made> = cluster.made.iter().filter(is_archived).collect();
    if request.timeline != FollowedTimeline::Latest || oldest.is_none() {
        return Ok(());
    }
    let is_there = match &request.target {
        Target::End | Target::Backup(_) => true,
        Target::Time(time_us) => {
            let first = cluster
                .backups
                .iter()
                .filter(|backup| is_on(&timelines, backup.at))
                .map(|backup| backup.last_commit_us)
                .min();
            first.is_some_and(|first| first < *time_us) && archived.iter().any(|made| made.time_us > *time_us)
        }
        Target::Lsn(lsn) => oldest.is_some_and(|oldest| oldest < *lsn) && *lsn <= cluster.archived,
        Target::RequestId(_) | Target::Name(_) => archived
            .iter()
            .any(|made| is_named(request, made) && oldest.is_some_and(|oldest| oldest < made.position.lsn)),
    };
    prop_assert!(!is_there, "{request:?}: {error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_at_the_end_of_a_timeline_is_restored() {
    // The next timeline begins exactly there, and nothing of it is archived.
    let commit = Step::Commit { key: 0, bytes: 1, is_delete: false, has_id: true };
    let cluster = run(&[commit.clone(), Step::BackUp, commit, Step::FailOver]).await;
    check(&cluster, &copy_of(cluster.url())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_the_settings_of_the_old_one_without_its_archive_command() {
    let cluster = run(&[Step::Commit { key: 0, bytes: 1, is_delete: false, has_id: true }, Step::BackUp]).await;
    let request = copy_of(cluster.url());
    let dir = tempfile::tempdir().unwrap();
    let restored =
        restore(&request, TargetAction::Promote, dir.path(), &watch::Sender::new(RestoreProgress::default()))
            .await
            .unwrap()
            .cluster;
    assert_eq!(restored.settings, Settings { archive_command: String::new(), ..settings() });
    assert_eq!(restored.old_archive_command, settings().archive_command);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5, max_shrink_iters: 20, ..ProptestConfig::default() })]

    #[test]
    fn a_restore_contains_exactly_the_commits_up_to_its_target(
        before in prop::collection::vec(step(), 0..10),
        after in prop::collection::vec(step(), 10..60),
        choices in prop::collection::vec(choice(), 4),
    ) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let commit = Step::Commit { key: 0, bytes: 1, is_delete: false, has_id: true };
            let steps = [before, vec![commit, Step::BackUp], after, vec![Step::MakeSafe, Step::Archive]].concat();
            let cluster = run(&steps).await;
            let (first, second) = choices.split_at(choices.len() / 2);
            for choice in first {
                check(&cluster, &choice.request(&cluster)).await?;
            }
            let restore_command = Some(cluster.move_wal().await);
            for choice in second {
                let restore_command = restore_command.clone();
                check(&cluster, &Request { restore_command, ..choice.request(&cluster) }).await?;
            }
            Ok::<_, TestCaseError>(())
        })?;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_restore_points_with_one_name_the_last_archived_one_is_the_target() {
    let commit = Step::Commit { key: 0, bytes: 1, is_delete: false, has_id: true };
    let (point, next) = ([commit.clone(), Step::RestorePoint(0)], [Step::MakeSafe, Step::SwitchSegment, Step::Archive]);
    let steps = [&[commit.clone(), Step::BackUp], &point[..], &next[..], &point[..], &next[..], &point[..]].concat();
    let cluster = run(&steps).await;
    let target = Target::Name("point 0".parse().unwrap());
    check(&cluster, &Request { target, ..copy_of(cluster.url()) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_a_failover_cut_off_are_not_restored_for_a_time_before_it() {
    let commit = |key| Step::Commit { key, bytes: 1, is_delete: false, has_id: true };
    let before = [commit(0), Step::BackUp, commit(1), Step::MoveClock(4), Step::FailOver];
    let cluster = run(&[&before[..], &[commit(2), Step::MakeSafe, Step::SwitchSegment, Step::Archive]].concat()).await;
    let target = Target::Time(cluster.made[1].time_us + 1);
    check(&cluster, &Request { target, ..copy_of(cluster.url()) }).await.unwrap();
}
