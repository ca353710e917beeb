//! `understudy apply`: makes a running cluster match a file.
//!
//! Each attempt reads the cluster, plans all steps, and carries them out with the calls of the other commands. No attempt relies on
//! an earlier one, so a failover, a second `apply` and a killed process all have the same remedy: another attempt.
//!
//! | module | what it does |
//! |---|---|
//! | `syntax`, `file` | read and check the file, without a cluster |
//! | `plan`, `members` | decide what must change, without IO |
//! | `session` | reads and changes the cluster |
//! | `rollout` | compares the file with what a tool has installed |

mod file;
mod members;
mod plan;
mod rollout;
mod session;
mod syntax;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};
use understudy_api::v1;
use understudy_client::{ClientError, StatusError};

use self::file::File;
use self::plan::Step;
use self::rollout::SupersededError;
use self::session::{Session, any_listens};
use crate::args::Global;
use crate::exit::{Exit, UsageError};
use crate::output::{Printer, Purpose, Report, one_line, print_note};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// What the cluster should have, in TOML or JSON; - is standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Only print the difference, and exit with 3 if there is one
    #[arg(long)]
    dry_run: bool,
    /// Before servers are replaced: make the checks of the table rollout, reset dropped settings, and change the members
    #[arg(long)]
    prepare: bool,
    /// Report a failure as a warning and exit with 0, so that nothing stops a rollback
    #[arg(long, requires = "prepare", conflicts_with = "dry_run")]
    best_effort: bool,
}

/// An obstacle that may pass without an operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotYet(String);

pub async fn run(global: &Global, args: ApplyArgs) -> anyhow::Result<Report> {
    let printer = if args.dry_run { global.output.with_purpose(Purpose::Answer) } else { global.output };
    let mut changes = Changes { printer, lines: Vec::new(), seen: BTreeSet::new(), unsure: BTreeSet::new() };
    let outcome = apply(global, &args, &mut changes).await;

    let differs = !changes.lines.is_empty();
    let text = if !differs && matches!(outcome, Ok(Outcome::Compared)) { "no changes\n" } else { "" };
    let exit = if differs && args.dry_run { Exit::Negative } else { Exit::Done };
    let report = Report::new(text, json!({ "changed": differs, "changes": changes.lines })).exit(exit);

    let report = match outcome {
        Err(error) if args.best_effort => report.notes([format!("warning: {error:#}")]),
        Err(error) if error.is::<SupersededError>() => report.notes([error.to_string()]).exit(Exit::Negative),
        outcome => report.fail_if(outcome),
    };
    // The exit code must tell the outcome even if nobody reads the output.
    printer.print(report).map(Report::from)
}

enum Outcome {
    Compared,
    /// `--prepare` has found no cluster.
    Skipped,
}

async fn apply(global: &Global, args: &ApplyArgs, changes: &mut Changes) -> anyhow::Result<Outcome> {
    let file = File::read(&args.file, args.prepare)
        .map_err(|error| UsageError(format!("cannot apply {}: {error:#}", args.file.display())))?;
    if args.prepare {
        file.rollout.check_files()?;
        if !file.rollout.is_installed()? {
            return Ok(Outcome::Skipped);
        }
    }

    let skip = async |why: anyhow::Error| {
        // `NotYet` is the word of a server that it has no majority.
        let may_work = !why.is::<NotYet>() && any_listens(global).await;
        file.rollout.skip(&file.members, &why, may_work).map(|()| Outcome::Skipped)
    };
    let session = match Session::open(global).await {
        // The rollout may bring the CA or the password that is missing.
        Err(error) if args.prepare && !error.is::<UsageError>() => return skip(error).await,
        session => session?,
    };
    let deadline = Instant::now() + global.options().deadline;
    let mut run = Run {
        global,
        args,
        file: &file,
        session,
        changes,
        deadline,
        removable: None,
        enables_access: false,
        archive: Archive::Unchanged,
    };
    if args.prepare {
        match run.repeat(Phase::Reach).await {
            Err(error) if may_pass(&error) => return skip(error).await,
            reached => reached?,
        }
    }

    run.repeat(Phase::Configure).await?;
    if run.enables_access {
        run.repeat(Phase::Access).await?;
    }
    run.repeat(Phase::Members).await?;
    if !matches!(run.archive, Archive::Unchanged) {
        run.repeat(Phase::Archive).await?;
    }
    Ok(Outcome::Compared)
}

/// The changes that were made, or that a dry run would make.
struct Changes {
    printer: Printer,
    lines: Vec<String>,
    /// The changes and warnings of all attempts.
    seen: BTreeSet<String>,
    /// The changes of calls with an unknown outcome. An attempt that succeeds proves that they are made.
    unsure: BTreeSet<String>,
}

impl Changes {
    fn warn(&mut self, text: &str) {
        if self.seen.insert(text.to_owned()) {
            print_note(format!("warning: {text}"));
        }
    }

    fn add(&mut self, lines: Vec<String>) -> anyhow::Result<()> {
        for line in lines {
            if !self.seen.insert(line.clone()) {
                continue;
            }
            self.printer.print(Report::empty().text(one_line(&line) + "\n"))?;
            self.lines.push(line);
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Reach,
    Configure,
    /// The cluster was still open between the plan and its last step.
    Access,
    /// It is repeated alone, so that a long wait for a member does not undo what a newer file has set.
    Members,
    Archive,
}

/// A run that changes the archive succeeds only when a WAL segment has arrived there.
enum Archive {
    Unchanged,
    Changed,
    /// A segment was ended at `lsn`, while the archive had the status `before`.
    Tested {
        lsn: u64,
        before: Box<v1::ArchiveStatus>,
    },
}

struct Run<'a> {
    global: &'a Global,
    args: &'a ApplyArgs,
    file: &'a File,
    session: Session<'a>,
    changes: &'a mut Changes,
    deadline: Instant,
    /// The surplus members in the first status. One that joins while this run waits may belong to a newer file.
    removable: Option<Vec<String>>,
    enables_access: bool,
    archive: Archive,
}

impl Run<'_> {
    async fn repeat(&mut self, phase: Phase) -> anyhow::Result<()> {
        let mut last_problem = String::new();
        loop {
            let Err(error) = Box::pin(self.attempt(phase)).await else { return Ok(()) };
            let problem = format!("{error:#}");
            let is_new = problem != last_problem;
            let is_hopeless = error.is::<StatusError>() && self.global.timeout.is_none();
            if is_hopeless || Instant::now() >= self.deadline {
                return Err(error);
            }

            if may_pass(&error) {
                if is_new {
                    print_note(format!("waiting: {problem}"));
                }
            } else if is_new && error.is::<ClientError>() {
                // Another `apply` may have made the change, or have set the caller's password. The same refusal again is final.
                self.session.try_password_of(self.file).await?;
            } else {
                return Err(error);
            }
            last_problem = problem;
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(&mut self, phase: Phase) -> anyhow::Result<()> {
        self.check_revision()?;
        self.session.choose_client().await;
        let (address, status) = self.session.find_majority().await?;
        let members = &self.file.members;
        let removable = self.removable.get_or_insert_with(|| members.surplus(&status));
        let steps = match phase {
            Phase::Reach => Vec::new(),
            Phase::Access => {
                let access = self.session.access(&address).await?;
                let Some(unnamed) = plan::unnamed_access(self.file, &access) else { return Ok(()) };
                bail!("access control is on, but somebody has added these meanwhile: {unnamed}; remove them");
            }
            Phase::Archive => return self.test_archive(status).await,
            Phase::Configure => self.plan(&address, &status).await?,
            Phase::Members => {
                let absent = members.absent(&status).join(", ");
                let waits = members.wait && !self.args.prepare && !self.args.dry_run;
                ensure!(
                    absent.is_empty() || !waits,
                    NotYet(format!(
                        "these members have not joined: {absent}; start their servers with --join or --auto-join"
                    ))
                );
                members.surplus(&status).into_iter().filter(|name| removable.contains(name)).map(Step::Remove).collect()
            }
        };

        for step in steps {
            self.check_revision()?;
            if let Step::Warn(text) = &step {
                self.changes.warn(text);
            }
            if step.changes_archive() && !step.lines().is_empty() && !self.args.dry_run {
                self.archive = Archive::Changed;
            }
            self.enables_access |= step.enables_access() && !self.args.dry_run;

            let lines = if self.args.dry_run {
                step.lines()
            } else {
                self.session.carry_out(&step).await.inspect_err(|error| {
                    if may_pass(error) && !matches!(step, Step::Admit(_)) {
                        self.changes.unsure.extend(step.lines());
                    }
                })?
            };
            if let Step::Admit(name) = &step
                && !members.wait
                && !self.args.dry_run
            {
                // The servers do not tell whether the name needed an admission, and a second run must report no change.
                print_note(format!("{name} may join, and is not a member yet"));
            } else {
                self.changes.add(lines)?;
            }
        }

        let made = std::mem::take(&mut self.changes.unsure);
        self.changes.add(Vec::from_iter(made))
    }

    /// A later rollout can supersede the file at any time. `--prepare` runs before its own revision is installed.
    fn check_revision(&self) -> anyhow::Result<()> {
        if self.args.prepare { Ok(()) } else { self.file.rollout.check_revision() }
    }

    async fn test_archive(&mut self, status: v1::StatusResponse) -> anyhow::Result<()> {
        let Some(now) = status.archive else { return Ok(()) };
        ensure!(
            now.error.is_empty(),
            NotYet(format!("the new settings are stored, but the archive fails: {}", now.error))
        );

        if let Archive::Tested { lsn, before } = &self.archive {
            // One segment is enough, because a new archive may have many to catch up on.
            if now.reached_lsn >= *lsn
                || (now.counted_since == before.counted_since && now.archived_segments > before.archived_segments)
            {
                return Ok(());
            }
        } else if status.writable {
            let lsn = self.session.client.switch_segment().await?.map_or(0, |position| position.lsn.get());
            self.archive = Archive::Tested { lsn, before: Box::new(now) };
        } else {
            self.changes.warn("the new archive is not tested, because the cluster accepts no writes");
            return Ok(());
        }
        Err(NotYet("no WAL segment has reached the new archive yet".to_owned()).into())
    }

    /// All steps but the removals, with all checks.
    async fn plan(&self, address: &str, status: &v1::StatusResponse) -> anyhow::Result<Vec<Step>> {
        let Self { file, args, .. } = *self;
        let found = self.session.read(address, status, file).await?;
        // The users of an old file must not keep a rollback from changing the members.
        if !args.best_effort {
            plan::check_access(file, &found.access)?;
        }

        let mut steps = if args.prepare { plan::prepare(file, &found, status)? } else { plan::plan(file, &found)? };
        let absent = file.members.absent(status);
        let newcomers = if file.members.wait && !args.prepare { absent.len() } else { 0 };
        let settings = plan::settings_after(&found, &steps)?;
        file.members.check_removals(status, &settings, newcomers)?;

        let would_stop_writes =
            status.writable && settings != found.settings && !file.members.has_standbys(status, &settings, 0)?;
        if would_stop_writes && newcomers > 0 && !args.dry_run {
            for name in &absent {
                self.session.client.admit_member(name).await?;
            }
            bail!(NotYet(format!(
                "sync_mode = required would stop writes until these members join: {}",
                absent.join(", ")
            )));
        }
        steps.extend(absent.into_iter().map(Step::Admit));

        if args.prepare {
            file.rollout.check_restarts(&file.members, status)?;
        }

        let mut warnings = Vec::new();
        for step in &steps {
            match step.check_ready(status) {
                Err(obstacle) if args.dry_run => warnings.push(format!("a run would wait: {obstacle}")),
                ready => ready?,
            }
            step.check_peer_ports(status)?;
            if let Step::Configure { after, .. } = step {
                self.session.client.check_settings_at(address, after.clone().into_iter().collect()).await?;
            }
        }

        if let Some(archive) = &status.archive
            && !archive.error.is_empty()
            && !steps.iter().any(Step::changes_archive)
        {
            warnings.push(format!("the archive fails: {}", archive.error));
        }
        steps.extend(warnings.into_iter().map(Step::Warn));
        Ok(steps)
    }
}

fn may_pass(error: &anyhow::Error) -> bool {
    error.is::<NotYet>()
        || matches!(error.downcast_ref(), Some(StatusError::NoAnswer { .. }))
        || matches!(error.downcast_ref(), Some(ClientError::Unavailable { .. }))
}
