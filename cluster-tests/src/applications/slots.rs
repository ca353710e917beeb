//! Checks what the consumer of a logical slot has received, and where the slot was.
//!
//! The consumer confirms only what it has received, and after a restart it begins where the slot is. If each stream has exactly the
//! commits of the replay, and the slot is never ahead of a confirmation, the consumer has therefore missed nothing.

use understudy_types::Position;

use super::replay::Commit;
use super::watches::{Stream, check_changes, check_order};
use super::{Rule, Violation};
use crate::history::History;

/// The life of one slot, as its only consumer saw it.
#[derive(Debug, Clone, Default)]
pub struct Slot {
    pub created: Position,
    pub events: Vec<Event>,
    pub is_lost: bool,
}

#[derive(Debug, Clone)]
pub enum Event {
    /// The consumer began at the position of the slot. The stream grows until the next such event.
    Began(Stream),
    Confirmed {
        position: Position,
        is_lazy: bool,
        /// The position of the slot in the answer. Without an answer, the confirmation may take effect at any later time.
        answer: Option<Position>,
    },
}

pub fn check(history: &History, commits: &[Commit], violations: &mut Vec<Violation>) {
    for slot in &history.applications.slots {
        violations.extend(check_positions(slot, commits).err());
        for event in &slot.events {
            if let Event::Began(stream) = event {
                violations.extend(check_stream(history, stream, commits).err());
            }
        }
        if slot.is_lost && !history.applications.may_lose_slots {
            let text = format!("the slot from {} is lost, although the nodes could keep its WAL", slot.created);
            violations.push(Rule::SlotKept.violated(text));
        }
    }
}

fn check_stream(history: &History, stream: &Stream, commits: &[Commit]) -> Result<(), Violation> {
    if let Some((message, change)) = stream.expiring_changes().next() {
        let text = format!("{} sent {:?}, which is not a key of the slot", message.node, change.key);
        return Err(Rule::Consumed.violated(text));
    }
    let of_slot = |Violation { rule, text }| {
        let rule = if rule == Rule::Watched { Rule::Consumed } else { rule };
        rule.violated(format!("in the stream of a slot from {}: {text}", stream.start))
    };
    check_order(history, stream).and_then(|()| check_changes(stream, commits)).map_err(of_slot)
}

fn check_positions(slot: &Slot, commits: &[Commit]) -> Result<(), Violation> {
    // The slot was seen at the first, and the consumer has allowed it to move to the second.
    let (mut lowest, mut highest) = (slot.created.lsn, slot.created.lsn);
    for event in &slot.events {
        let found = match *event {
            Event::Began(Stream { start, .. }) => start,
            Event::Confirmed { position, is_lazy, answer } => {
                highest = highest.max(position.lsn);
                let Some(answer) = answer else { continue };
                let passes = |commit: &Commit| {
                    answer.lsn < commit.position.lsn
                        && commit.position.lsn <= position.lsn
                        && !commit.changes.is_empty()
                };
                if !is_lazy || commits.iter().any(passes) {
                    lowest = lowest.max(position.lsn);
                }
                answer
            }
        };
        if found.lsn > highest {
            return Err(Rule::SlotNotAhead.violated(format!("a slot is at {found}, but only {highest} was confirmed")));
        }
        if found.lsn < lowest {
            return Err(
                Rule::SlotKept.violated(format!("a slot is at {found}, although it must have reached {lowest}"))
            );
        }
        lowest = found.lsn;
    }
    Ok(())
}
