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
//! | `rollout` | the checks of `--prepare` |

mod file;
mod members;
mod plan;
mod rollout;
mod session;
mod syntax;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};
use understudy_api::v1;
use understudy_client::{ClientError, StatusError};

use self::file::File;
use self::plan::Step;
use self::session::Session;
use crate::args::{Global, Output};
use crate::exit::{Exit, UsageError};
use crate::output::{json_line, one_line, print_and_go_on, print_note};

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

pub async fn run(global: &Global, args: ApplyArgs) -> anyhow::Result<Exit> {
    let mut changes = Changes { output: global.output, lines: Vec::new() };
    let outcome = apply(global, &args, &mut changes).await;

    let differs = !changes.lines.is_empty();
    if global.output == Output::Json {
        print_and_go_on(&json_line(&json!({ "changed": differs, "changes": changes.lines }))?)?;
    } else if !differs && matches!(outcome, Ok(Outcome::Compared)) {
        print_and_go_on("no changes\n")?;
    }

    match outcome {
        Err(error) if args.best_effort => print_note(format!("warning: {error:#}")),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    Ok(if differs && args.dry_run { Exit::Negative } else { Exit::Done })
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

    let skip = |why| file.rollout.skip(&file.members, &why).map(|()| Outcome::Skipped);
    let session = match Session::open(global).await {
        // The rollout may bring the CA or the password that is missing.
        Err(error) if args.prepare && !error.is::<UsageError>() => return skip(error),
        session => session?,
    };
    let deadline = Instant::now() + global.options().deadline;
    let mut run = Run { global, args, file: &file, session, changes, deadline, removable: None };
    if args.prepare {
        match run.repeat(Phase::Reach).await {
            Err(error) if may_pass(&error) => return skip(error),
            reached => reached?,
        }
    }

    run.repeat(Phase::Configure).await?;
    run.repeat(Phase::Members).await?;
    Ok(Outcome::Compared)
}

/// The changes that were made, or that a dry run would make.
struct Changes {
    output: Output,
    lines: Vec<String>,
}

impl Changes {
    fn add(&mut self, lines: Vec<String>) -> anyhow::Result<()> {
        for line in lines {
            if self.lines.contains(&line) {
                continue;
            }
            if self.output == Output::Table {
                print_and_go_on(&format!("{}\n", one_line(&line)))?;
            }
            self.lines.push(line);
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Reach,
    Configure,
    /// It is repeated alone, so that a long wait for a member does not undo what a newer file has set.
    Members,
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
        self.session.choose_client().await;
        let (address, status) = self.session.find_majority().await?;
        let members = &self.file.members;
        let removable = self.removable.get_or_insert_with(|| members.surplus(&status));
        let steps = match phase {
            Phase::Reach => Vec::new(),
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
            let lines = if self.args.dry_run { step.lines() } else { self.session.carry_out(&step).await? };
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
        Ok(())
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
        file.members.check_removals(status, &plan::settings_after(&found, &steps)?, newcomers)?;
        steps.extend(absent.into_iter().map(Step::Admit));

        if args.prepare {
            file.rollout.check_restarts(&file.members, status)?;
        }
        if !args.dry_run {
            steps.iter().try_for_each(|step| step.check_ready(status))?;
        }
        if found.managed.is_none() && !args.prepare {
            print_note("warning: until all servers are updated, what you drop from the file may stay in the cluster");
        }
        Ok(steps)
    }
}

fn may_pass(error: &anyhow::Error) -> bool {
    error.is::<NotYet>()
        || matches!(error.downcast_ref(), Some(StatusError::NoAnswer { .. }))
        || matches!(error.downcast_ref(), Some(ClientError::Unavailable { .. }))
}
