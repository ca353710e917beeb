//! Counts and prints what an undo does. Each key appears once, however many calls the undo takes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Map, Value, json};
use understudy_api::convert::escape;
use understudy_api::v1::{self, UndoOutcome};
use understudy_types::Position;

use super::advice::UndoAdvice;
use super::changes::{author_json, author_text, commit_json, commit_text};
use super::values::{value_json, value_text};
use crate::args::Moment;
use crate::exit::Exit;
use crate::output::{JsonPosition, Printer, Report, counted, insert_bytes, print_note};

/// How many of the restored keys are listed, and of the deleted ones.
const EXAMPLES_MAX: u64 = 5;

pub struct UndoSummary {
    printer: Printer,
    advice: UndoAdvice,
    selection: v1::CommitSelection,
    options: v1::UndoOptions,
    applies: bool,
    lists_all: bool,
    plan: Option<v1::UndoPlan>,
    last_key: Option<Bytes>,
    counts: BTreeMap<UndoOutcome, u64>,
    /// The keys on which a selected write stays.
    remaining: u64,
    /// The keys of leases that the undo overwrites or deletes.
    leased: u64,
    onward: Vec<v1::OnwardSubscription>,
    /// The first commit of the undo.
    begun: Option<v1::Position>,
}

impl UndoSummary {
    pub fn new(
        printer: Printer,
        advice: UndoAdvice,
        selection: v1::CommitSelection,
        options: v1::UndoOptions,
        applies: bool,
        lists_all: bool,
    ) -> Self {
        Self {
            printer,
            advice,
            selection,
            options,
            applies,
            lists_all,
            plan: None,
            last_key: None,
            counts: BTreeMap::new(),
            remaining: 0,
            leased: 0,
            onward: Vec::new(),
            begun: None,
        }
    }

    /// Once the selected commits are known, it names them by their positions.
    pub fn request(&self) -> v1::UndoChangesRequest {
        let mut selection = self.selection.clone();
        if let Some((first, last)) = self.bounds() {
            selection.since = Some(Moment::Position(first).into());
            selection.until = Some(Moment::Position(last).into());
        }
        v1::UndoChangesRequest { selection: Some(selection), apply: self.applies, options: Some(self.options) }
    }

    fn bounds(&self) -> Option<(Position, Position)> {
        let plan = self.plan.as_ref()?;
        Some((plan.first.as_ref()?.position?.into(), plan.last.as_ref()?.position?.into()))
    }

    /// The command that applies or continues this undo; `None` while no commit is known to be selected.
    pub fn command(&self) -> Option<String> {
        self.bounds().map(|(first, last)| self.advice.command(&self.selection, self.options, first, last))
    }

    pub fn keys(&self) -> u64 {
        self.counts.values().sum()
    }

    pub fn note(&mut self, message: v1::UndoChangesResponse) -> anyhow::Result<()> {
        if let Some(plan) = message.plan {
            self.begun = self.begun.or(plan.begun);
            if !plan.user_warning.is_empty() {
                print_note(format!("warning: {}", plan.user_warning));
            }
            if self.plan.replace(plan).is_none() {
                self.print_plan()?;
            }
        }
        self.begun = self.begun.or(message.position);
        for subscription in message.onward {
            if !self.onward.contains(&subscription) {
                self.onward.push(subscription);
            }
        }

        let mut batch = self.printer.batch();
        for entry in message.keys {
            if self.last_key.as_ref().is_some_and(|last| entry.key <= *last) {
                continue;
            }
            let outcome = entry.outcome();
            let count = self.counts.entry(outcome).or_default();
            *count += 1;

            let is_routine = matches!(outcome, UndoOutcome::Restored | UndoOutcome::Deleted);
            self.remaining += u64::from(entry.effect_remains);
            self.leased += u64::from(is_routine && entry.leased);

            let is_listed = outcome != UndoOutcome::AlreadyDone && (!is_routine || *count <= EXAMPLES_MAX);
            if self.lists_all || is_listed || entry.effect_remains {
                batch.add(|| key_text(&entry), || key_json(&entry));
            }
            self.last_key = Some(entry.key);
        }
        Ok(batch.print()?)
    }

    fn print_plan(&self) -> anyhow::Result<()> {
        let (Some(plan), Some(command)) = (&self.plan, self.command()) else { return Ok(()) };

        let mut text =
            format!("{} selected, with old values from the {}\n", counted(plan.commits, "commit"), plan.source);
        text.extend(plan.first.iter().map(|first| format!("first  {}", commit_text(first))));
        text.extend(plan.last.iter().filter(|_| plan.commits > 1).map(|last| format!("last   {}", commit_text(last))));
        self.printer.print(Report::empty().text(text))?;

        if !plan.warning.is_empty() {
            print_note(format!("warning: {}", plan.warning));
        }
        if plan.numbered_ids && self.selection.series {
            print_note(
                "warning: the request ids of these commits look numbered, so --series may select unrelated commits",
            );
        } else if plan.rest_of_series > 0 && !plan.numbered_ids {
            let rest = counted(plan.rest_of_series, "later commit");
            print_note(format!(
                "warning: this leaves out {rest} with a similar request id; if it was a delete --prefix, load, import or \
                 undo, `undo POSITION --series` selects all of it"
            ));
        }
        if self.applies && plan.commits > 1 {
            print_note(format!("note: if this is interrupted, continue with: {command}"));
        }
        Ok(())
    }

    /// Whether a key stays only because its commit is not split, although the user has not chosen that.
    fn keeps_commit_unasked(&self) -> bool {
        !self.options.whole_commits && self.counts.contains_key(&UndoOutcome::CommitKept)
    }

    fn print_consequences(&self) {
        let cut = self.plan.as_ref().map_or(0, |plan| plan.cut_commits);
        if self.remaining > 0 {
            let keys = counted(self.remaining, "key");
            print_note(format!("warning: the undo is partial: selected writes stay in effect on {keys}"));
        }
        if self.keeps_commit_unasked() {
            print_note("note: a transaction goes back whole or not at all; --split-commits takes back its other keys");
        }
        if cut > 0 {
            let commits = counted(cut, "commit");
            print_note(format!("warning: the selected keys are only a part of {commits}; the other writes stay"));
        }

        if self.leased > 0 {
            let keys = counted(self.leased, "key");
            print_note(format!(
                "warning: the undo overwrites or deletes {keys} with a lease, on which a running program may rely"
            ));
        }
        for v1::OnwardSubscription { name, cluster } in &self.onward {
            print_note(format!("note: subscription {name} carries the writes of this undo to cluster {cluster}"));
        }
    }

    /// The command that takes this undo back.
    fn undo_command(&self, first: Position) -> String {
        let selection = v1::CommitSelection { series: true, user: String::new(), ..self.selection.clone() };
        let options = v1::UndoOptions { include_subscribed: false, skip_unknown: false, ..self.options };
        self.advice.command(&selection, options, first, first)
    }

    pub fn finish(self, fails_if_incomplete: bool) -> Report {
        let outcomes = [UndoOutcome::Restored, UndoOutcome::Deleted, UndoOutcome::Expired, UndoOutcome::AlreadyDone];
        let [restored, deleted, expired, done] =
            outcomes.map(|outcome| self.counts.get(&outcome).copied().unwrap_or(0));
        let left = self.keys() - restored - deleted - expired - done;
        let has_writes = restored + deleted + expired > 0;
        let needs_action =
            self.applies && (self.counts.contains_key(&UndoOutcome::Locked) || self.keeps_commit_unasked());

        let begun = self.begun.map(Position::from);
        let apply_command = self.command().filter(|_| !self.applies);
        let undo_command = begun.map(|first| self.undo_command(first));
        self.print_consequences();
        let has_unlisted = restored.max(deleted) > EXAMPLES_MAX && !self.lists_all;
        let unlisted = if has_unlisted { "  and more; --all-keys lists all\n" } else { "" };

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
            (Some(_), _) if !has_writes => "\nnothing was changed, and --apply would change nothing\n".to_owned(),
            (Some(command), _) => format!("\nnothing was changed; to do it: {command}\n"),
            (None, Some(command)) => format!("\n{}", self.advice.text(command)),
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
            "partial": self.remaining + plan.cut_commits > 0,
            "onward_subscriptions": self.onward,
            "first_position": begun.map(JsonPosition::from),
            "apply_command": apply_command,
            "undo_command": undo_command,
        });
        let exit =
            if needs_action || (fails_if_incomplete && self.remaining > 0) { Exit::Negative } else { Exit::Done };
        Report::new(unlisted.to_owned() + &text, json).exit(exit)
    }
}

fn key_json(entry: &v1::UndoKey) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &entry.key);
    object.insert("outcome".to_owned(), json!(entry.outcome()));
    object.insert("effect_remains".to_owned(), entry.effect_remains.into());
    object.insert("changed_by".to_owned(), json!(entry.changed_by.as_ref().map(author_json)));
    if entry.present.is_some() {
        object.insert("present".to_owned(), value_json(entry.present.as_ref()));
        object.insert("old".to_owned(), value_json(entry.old.as_ref()));
    }
    object.into()
}

fn key_text(entry: &v1::UndoKey) -> String {
    let partly = if entry.effect_remains { ": an earlier selected write stays" } else { "" };
    let (action, why) = match entry.outcome() {
        UndoOutcome::Restored => ("restore", partly),
        UndoOutcome::Deleted => ("delete", partly),
        UndoOutcome::AlreadyDone => ("done", partly),
        UndoOutcome::Expired => ("expire", ": the TTL of its old value has passed"),
        UndoOutcome::Changed => match &entry.changed_by {
            Some(commit) if commit.kind() == v1::CommitKind::Expiry => {
                ("leave", ": expired since; --since with --key also selects the expiry")
            }
            Some(_) => ("leave", ": written or deleted since"),
            None => ("leave", ": written or deleted since, perhaps during this undo; repeat it to see by whom"),
        },
        UndoOutcome::LeaseEnded => ("leave", ": its lease has ended"),
        UndoOutcome::ForeignLease => ("leave", ": its lease belongs to another user; an admin can undo it"),
        UndoOutcome::Locked => ("leave", ": a prepared transaction locks it; repeat the undo after its end"),
        UndoOutcome::LockKey => ("leave", ": it is the key of a lock or an election; see --include-locks"),
        UndoOutcome::Subscribed => {
            ("leave", ": a copy; undo it on the source, or, as for a first copy or a resync, use --include-subscribed")
        }
        UndoOutcome::NotStreaming => {
            ("leave", ": its subscription is behind; repeat after `subscription wait`, or see --include-not-streaming")
        }
        UndoOutcome::Unknown => ("leave", ": its old state is not known any more"),
        UndoOutcome::CommitKept => ("leave", ": its commit cannot be taken back whole"),
        UndoOutcome::Unspecified => ("leave", ": update this binary to see why"),
    };

    let mut text = format!("  {action:<8}\"{}\"{why}", escape(&entry.key, usize::MAX));
    text.extend(entry.changed_by.iter().map(|commit| format!(" ({})", author_text(commit))));
    if entry.present.is_some() {
        let [present, old] = [&entry.present, &entry.old].map(|value| value_text(value.as_ref()));
        text += &format!("\n          now {present}, before {old}");
    }
    text + "\n"
}
