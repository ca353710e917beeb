//! `understudy restore`: restores a cluster from its repository, without a server.

pub mod args;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::sync::watch;
use understudy_backup::restore::{
    FollowedTimeline, Phase, Request, RestoreProgress, RestoreReport, Target, TargetAction, dry_run, restore, time_text,
};
use understudy_rules::replacement::RestoreMethod;
use understudy_types::keyword::spells;
use understudy_types::{Lsn, TimelineId, WatchReceiverExt};

use self::args::RestoreArgs;
use super::report::{AccessWord, access_word, dry_run_summary, summary};
use crate::backup::carried::CarriedOver;
use crate::output::{JsonPosition, Report, print_note};

/// What `-o json` prints.
#[derive(Debug, Serialize)]
struct RestoredJson {
    /// Of the cluster that the data comes from.
    from_system_id: String,
    /// `None` after a pause or a dry run: the data belongs to no cluster yet.
    system_id: Option<String>,
    end: JsonPosition,
    last_time: String,
    /// Not set in the new cluster; empty if there was none.
    old_archive_command: String,
    /// `None` if the restore continues an earlier one.
    backup: Option<String>,
    /// What was taken from the WAL of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    surviving_wal: Option<LsnRangeJson>,
    /// Why no more WAL was restored, as a word and as a text.
    end_reason: &'static str,
    end_explanation: String,
    warnings: Vec<String>,
    /// The old cluster stays out, and the new one has all its commits.
    complete: bool,
    /// Where the new cluster will archive; empty if it will not.
    archive_url: String,
    access: AccessWord,
    dry_run: bool,
}

#[derive(Debug, Serialize)]
struct LsnRangeJson {
    from_lsn: Lsn,
    to_lsn: Lsn,
}

pub async fn run(args: RestoreArgs) -> anyhow::Result<Report> {
    let is_early = args.intent.replace && args.then == TargetAction::Pause;
    anyhow::ensure!(!is_early, "a paused restore replaces no cluster; give --replace to the later promote instead");

    let (progress, seen) = watch::channel(RestoreProgress::default());
    let showing = tokio::spawn(show(seen));
    let written_dir = args.data_dir.as_deref().filter(|_| !args.dry_run);
    let restored = match written_dir {
        Some(dir) => restore(&args.request(), args.then, dir, &progress).await,
        None => dry_run(&args.request(), args.data_dir.as_deref()).await,
    };
    drop(progress);
    // It ends with the sender.
    showing.await?;
    let restored = restored?;

    let text = match written_dir {
        Some(dir) => summary(&restored, args.then, dir),
        None => dry_run_summary(&restored, args.intent.replace),
    };
    let RestoreReport { cluster, backup, surviving_wal, wal_end, warnings, is_complete, leftovers } = restored;
    let carried = leftovers.as_ref().map_or(CarriedOver::UNKNOWN, |found| CarriedOver::of(cluster.system_id, found));
    let json = RestoredJson {
        access: access_word(&cluster),
        from_system_id: cluster.old_system_id.to_string(),
        system_id: (args.then == TargetAction::Promote && !args.dry_run).then(|| cluster.system_id.to_string()),
        end: cluster.end.into(),
        last_time: time_text(cluster.last_time_us),
        old_archive_command: cluster.old_archive_command,
        backup: backup.map(|(id, _)| id),
        surviving_wal: surviving_wal.map(|(_, taken)| LsnRangeJson { from_lsn: taken.start, to_lsn: taken.end }),
        end_reason: wal_end.as_str(),
        end_explanation: wal_end.to_string(),
        warnings,
        complete: is_complete,
        archive_url: cluster.settings.archive_url,
        dry_run: args.dry_run,
    };
    Ok(Report::new(text, carried.json(json)))
}

impl RestoreArgs {
    fn request(&self) -> Request {
        let Self { to_time, to_lsn, to_name, to_request_id, to_backup, .. } = self;
        let timeline = match to_lsn.filter(|position| position.timeline != TimelineId::NONE) {
            Some(position) if self.timeline == FollowedTimeline::Latest => {
                FollowedTimeline::OfTarget(position.timeline)
            }
            Some(_) | None => self.timeline,
        };
        let to_lsn = to_lsn.map(|position| Target::Lsn(position.lsn));
        let target = to_time.map(Target::Time).or(to_lsn).or(to_request_id.map(Target::RequestId));
        let target = target.or(to_name.clone().map(Target::Name)).or(to_backup.clone().map(Target::Backup));
        Request {
            url: self.from.clone(),
            system_id: self.system_id,
            target: target.unwrap_or(Target::End),
            exclusive: self.exclusive,
            timeline,
            archive_of: self.archive_of.clone(),
            restore_command: self.restore_command.clone(),
            absent_codes: self.absent_exit_codes.clone(),
            key_file: self.key.archive_key_file.clone(),
            unfinished_dir: self.unfinished_dir.clone(),
            intent: self.intent.get(),
            accepts_loss: self.intent.allow_data_loss,
            fence: Default::default(),
            method: RestoreMethod::Restore,
            bump_revision: self.revisions.bump_revision,
        }
    }
}

pub fn parse_timeline(text: &str) -> Result<FollowedTimeline, String> {
    match text {
        _ if spells(text, "latest") => Ok(FollowedTimeline::Latest),
        _ if spells(text, "current") => Ok(FollowedTimeline::Current),
        number => number.parse().map(FollowedTimeline::Numbered).map_err(|_| {
            format!("\"{text}\" is not a timeline; give latest, current, or a number as understudy history prints it")
        }),
    }
}

pub fn parse_then(text: &str) -> Result<TargetAction, String> {
    match text {
        _ if spells(text, "promote") => Ok(TargetAction::Promote),
        _ if spells(text, "pause") => Ok(TargetAction::Pause),
        _ => Err("give promote or pause".to_owned()),
    }
}

/// Shows the progress on standard error, if that is a terminal. A claim is told in any case.
async fn show(mut seen: watch::Receiver<RestoreProgress>) {
    let style = "{msg}  {bar:30} {percent:>3}%  {bytes} of {total_bytes}  {binary_bytes_per_sec}  {eta} left";
    let style = ProgressStyle::with_template(style).expect("the template is well-formed");
    let without_end = ProgressStyle::with_template("{msg}  {bytes}  {binary_bytes_per_sec}").expect("well-formed");
    let (mut phase, mut bar) = (Phase::Planning, spinner(Phase::Planning));
    let mut has_told_of_claim = false;
    while seen.changed().await.is_ok() {
        let progress = seen.get_and_update();
        if progress.phase != phase {
            bar.finish_and_clear();
            phase = progress.phase;
            if let Phase::Claimed(claim) = phase
                && !has_told_of_claim
            {
                print_note(claim.to_string());
                has_told_of_claim = true;
            }
            bar = spinner(phase);
            if progress.total > 0 {
                bar.set_style(style.clone());
            } else if phase == Phase::Collecting {
                bar.set_style(without_end.clone());
            }
        }
        bar.set_length(progress.total);
        bar.set_position(progress.done);
    }
    bar.finish_and_clear();
}

fn spinner(phase: Phase) -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_message(match phase {
        Phase::Planning => "reading the repository",
        Phase::Collecting => "running the restore command",
        Phase::Fetching => "fetching the backup",
        Phase::Replaying => "replaying the wal",
        Phase::Finishing => "creating the new cluster",
        Phase::Claimed(_) => "taking over from the old cluster",
    });
    bar.enable_steady_tick(std::time::Duration::from_millis(100));
    bar
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command_line::{Cli, Command};

    fn request(flags: &[&str]) -> Result<Request, String> {
        let base = ["understudy", "restore", "--from", "file:///mnt/backups", "--data-dir", "d"];
        let cli = Cli::try_parse_from(base.iter().chain(flags)).map_err(|error| error.to_string())?;
        let Command::Restore(args) = cli.command else { panic!("not a restore") };
        Ok(args.request())
    }

    #[test]
    fn a_restore_has_at_most_one_target() {
        let all = request(&[]).expect("everything");
        assert_eq!((all.target, all.exclusive, all.timeline), (Target::End, false, FollowedTimeline::Latest));
        let time = request(&["--to-time", "2026-12-17T07:15:00Z", "--exclusive", "--timeline", "3"]).expect("a time");
        assert_eq!((time.target, time.exclusive), (Target::Time(1_797_491_700_000_000), true));
        assert_eq!(time.timeline, FollowedTimeline::Numbered(TimelineId::new(3)));
        assert_eq!(request(&["--to-lsn", "0/100"]).expect("an lsn").target, Target::Lsn(Lsn::new(256)));
        let timeline = |flags| request(flags).expect("a position").timeline;
        assert_eq!(timeline(&["--to-lsn", "0/100"]), FollowedTimeline::Latest);
        assert_eq!(timeline(&["--to-lsn", "0/100@3"]), FollowedTimeline::OfTarget(TimelineId::new(3)));
        assert_eq!(timeline(&["--to-lsn", "0/100@2", "--timeline", "3"]), time.timeline);
        for (flags, hint) in [
            (&["--to-lsn", "0/100", "--to-name", "x"][..], "cannot be used with"),
            (&["--exclusive"], "--to-time"),
            (&["--to-backup", "x", "--exclusive"], "cannot be used with"),
            (&["--to-time", "yesterday"], "2026-12-17T07:15:00Z"),
            (&["--timeline", "first"], "latest, current"),
            (&["--then", "shutdown"], "promote or pause"),
            (&["--absent-exit-codes", "2"], "--restore-command"),
            (&["--restore-command", "x", "--absent-exit-codes", "2,127"], "1..=125"),
            (&["--restore-command", "x", "--dry-run"], "cannot be used with"),
        ] {
            let error = request(flags).expect_err("refused");
            assert!(error.contains(hint), "{flags:?}: {error}");
        }
    }
}
