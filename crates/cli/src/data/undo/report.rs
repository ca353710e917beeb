//! Prints what an undo does. Each key appears once, however many calls the undo takes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Map, json};
use understudy_api::convert::escape;
use understudy_api::v1::{self, UndoOutcome};
use understudy_types::Position;

use super::args::{selection_command, series_command};
use super::changes::{commit_json, commit_text};
use crate::args::{Moment, Output};
use crate::exit::Exit;
use crate::output::{JsonPosition, counted, insert_bytes, json_line, print, print_note, report};

/// How many of the restored keys are listed, and of the deleted ones.
const EXAMPLES_MAX: u64 = 5;

pub struct Report {
    output: Output,
    selection: v1::CommitSelection,
    applies: bool,
    lists_all: bool,
    plan: Option<v1::UndoPlan>,
    last_key: Option<Bytes>,
    counts: BTreeMap<UndoOutcome, u64>,
    /// The first commit of the undo.
    begun: Option<v1::Position>,
}

impl Report {
    pub fn new(output: Output, selection: v1::CommitSelection, applies: bool, lists_all: bool) -> Self {
        Self { output, selection, applies, lists_all, plan: None, last_key: None, counts: BTreeMap::new(), begun: None }
    }

    /// Once the selected commits are known, it names them by their positions.
    pub fn request(&self) -> v1::UndoChangesRequest {
        let mut selection = self.selection.clone();
        if let Some((first, last)) = self.bounds() {
            selection.since = Some(Moment::Position(first).into());
            selection.until = Some(Moment::Position(last).into());
        }
        v1::UndoChangesRequest { selection: Some(selection), apply: self.applies }
    }

    fn bounds(&self) -> Option<(Position, Position)> {
        let plan = self.plan.as_ref()?;
        Some((plan.first.as_ref()?.position?.into(), plan.last.as_ref()?.position?.into()))
    }

    /// The command that applies or continues this undo; `None` while no commit is known to be selected.
    pub fn command(&self) -> Option<String> {
        self.bounds().map(|(first, last)| selection_command(&self.selection, first, last))
    }

    pub fn keys(&self) -> u64 {
        self.counts.values().sum()
    }

    pub fn note(&mut self, message: v1::UndoChangesResponse) -> anyhow::Result<()> {
        if let Some(plan) = message.plan {
            self.begun = plan.begun;
            if self.plan.replace(plan).is_none() {
                self.print_plan()?;
            }
        }
        self.begun = self.begun.or(message.position);

        let mut text = String::new();
        for entry in message.keys {
            if self.last_key.as_ref().is_some_and(|last| entry.key <= *last) {
                continue;
            }
            let outcome = entry.outcome();
            let count = self.counts.entry(outcome).or_default();
            *count += 1;

            let is_routine = matches!(outcome, UndoOutcome::Restored | UndoOutcome::Deleted);
            if self.lists_all || (outcome != UndoOutcome::AlreadyDone && (!is_routine || *count <= EXAMPLES_MAX)) {
                text += &self.key_line(&entry.key, outcome)?;
            }
            self.last_key = Some(entry.key);
        }
        Ok(print(&text)?)
    }

    fn print_plan(&self) -> anyhow::Result<()> {
        let (Some(plan), Some(command)) = (&self.plan, self.command()) else { return Ok(()) };
        if let Output::Table = self.output {
            let mut text =
                format!("{} selected, with old values from the {}\n", counted(plan.commits, "commit"), plan.source);
            text.extend(plan.first.iter().map(|first| format!("first  {}", commit_text(first))));
            text.extend(
                plan.last.iter().filter(|_| plan.commits > 1).map(|last| format!("last   {}", commit_text(last))),
            );
            print(&text)?;
        }

        if !plan.warning.is_empty() {
            print_note(format!("warning: {}", plan.warning));
        }
        if plan.rest_of_series > 0 {
            let rest = counted(plan.rest_of_series, "later commit");
            print_note(format!("warning: the same command has made {rest}; `undo POSITION --series` selects them all"));
        }
        if self.applies && plan.commits > 1 {
            print_note(format!("note: if this is interrupted, continue with: {command}"));
        }
        Ok(())
    }

    fn key_line(&self, key: &Bytes, outcome: UndoOutcome) -> anyhow::Result<String> {
        if let Output::Json = self.output {
            let mut object = Map::new();
            insert_bytes(&mut object, "key", key);
            object.insert("outcome".to_owned(), json!(outcome));
            return json_line(&object);
        }

        let (action, why) = match outcome {
            UndoOutcome::Restored => ("restore", ""),
            UndoOutcome::Deleted => ("delete", ""),
            UndoOutcome::AlreadyDone => ("done", ""),
            UndoOutcome::Expired => ("expire", ": the TTL of its old value has passed"),
            UndoOutcome::Changed => ("leave", ": written or deleted since"),
            UndoOutcome::LeaseEnded => ("leave", ": its lease has ended"),
            UndoOutcome::ForeignLease => ("leave", ": its lease belongs to another user; an admin can undo it"),
            UndoOutcome::Locked => ("leave", ": a prepared transaction locks it; repeat the undo after its end"),
            UndoOutcome::Unspecified => ("leave", ": update this binary to see why"),
        };
        Ok(format!("  {action:<8}\"{}\"{why}\n", escape(key, usize::MAX)))
    }

    pub fn finish(self) -> anyhow::Result<Exit> {
        let outcomes = [UndoOutcome::Restored, UndoOutcome::Deleted, UndoOutcome::Expired, UndoOutcome::AlreadyDone];
        let [restored, deleted, expired, done] =
            outcomes.map(|outcome| self.counts.get(&outcome).copied().unwrap_or(0));
        let left = self.keys() - restored - deleted - expired - done;
        let begun = self.begun.map(Position::from);
        let apply_command = self.command().filter(|_| !self.applies);
        let undo_command = begun.map(|first| series_command(first, &self.selection.prefix));

        let keys = counted(restored, "key");
        let mut text = if self.keys() == 0 {
            "nothing to undo: no commit matches".to_owned()
        } else if self.applies {
            format!("restored {keys}, deleted {deleted}, left {left} alone")
        } else {
            format!("would restore {keys}, delete {deleted}, and leave {left} alone")
        };
        text.extend((expired > 0).then(|| format!("; {expired} expired")));
        text.extend((done > 0).then(|| format!("; {done} already done")));
        text += &match (&apply_command, &undo_command) {
            (Some(command), _) => format!("\nnothing was changed; to do it: {command}\n"),
            (None, Some(command)) => format!("\nto undo this: {command}\n"),
            (None, None) => "\n".to_owned(),
        };

        let plan = self.plan.unwrap_or_default();
        let json = json!({
            "applied": self.applies,
            "commits": plan.commits,
            "first_commit": plan.first.as_ref().map(commit_json),
            "last_commit": plan.last.as_ref().map(commit_json),
            "source": plan.source,
            "restored": restored,
            "deleted": deleted,
            "expired": expired,
            "already_done": done,
            "left_alone": left,
            "first_position": begun.map(JsonPosition::from),
            "apply_command": apply_command,
            "undo_command": undo_command,
        });
        report(self.output, &text, &json)
    }
}
