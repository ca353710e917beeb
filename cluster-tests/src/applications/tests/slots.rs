//! Adds the consumer of a slot to the correct history.

use super::*;

/// What the watcher got after `start`, as far as the keys of the slot go.
fn began(start: u64, end: u64) -> Event {
    let mut messages = correct_history().applications.streams.remove(0).messages;
    messages.retain(|message| (start + 1..=end).contains(&message.position.lsn.get()));
    messages.iter_mut().flat_map(|message| &mut message.changes).for_each(|change| change.previous = None);
    Event::Began(Stream { start: at(start), messages, ..Stream::default() })
}

fn confirmed(position: u64, is_lazy: bool, answer: Option<u64>) -> Event {
    Event::Confirmed { position: at(position), is_lazy, answer: answer.map(at) }
}

/// The second confirmation passes no change and is not stored. The third one is not answered. Then the consumer restarts.
fn slot(forge: impl FnOnce(&mut Slot)) -> Vec<Rule> {
    let events = vec![
        began(100, 600),
        confirmed(300, true, Some(300)),
        confirmed(420, true, Some(300)),
        confirmed(500, true, None),
        began(300, 600),
    ];
    let mut slot = Slot { created: at(100), events, is_lost: false };
    forge(&mut slot);
    violated(|all| all.slots.push(slot))
}

fn consumed(forge: impl FnOnce(&mut Vec<Message>)) -> Vec<Rule> {
    slot(|slot| {
        let Event::Began(stream) = &mut slot.events[0] else { panic!("no stream") };
        forge(&mut stream.messages);
    })
}

#[test]
fn a_confirmation_may_be_lazy_or_take_effect_without_an_answer() {
    assert_eq!(slot(|_| {}), []);
    assert_eq!(slot(|slot| slot.events[2] = confirmed(420, true, Some(420))), [Rule::SlotKept], "it restarts at 300");
    assert_eq!(slot(|slot| slot.events[4] = began(500, 600)), []);
}

#[test]
fn a_consumer_gets_every_commit_once_and_in_order() {
    for missed in [0, 1, 3, 4] {
        assert_eq!(consumed(|messages| messages[missed].changes.clear()), [Rule::Consumed], "message {missed}");
    }
    assert_eq!(consumed(|messages| messages.insert(1, messages[0].clone())), [Rule::Consumed]);
    assert_eq!(consumed(|messages| messages.swap(0, 1)), [Rule::Consumed]);
    assert_eq!(consumed(|messages| drop(messages[0].changes.pop())), [Rule::Consumed], "half of a commit");
}

#[test]
fn a_consumer_gets_nothing_that_was_not_committed_to_its_keys() {
    assert_eq!(consumed(|messages| messages[2].changes.push(deleted(X, None))), [Rule::Consumed]);
    assert_eq!(consumed(|messages| messages[0].changes.push(deleted(LOCK, None))), [Rule::Consumed]);
    assert_eq!(consumed(|messages| messages[3].position = abandoned(500)), [Rule::Durable]);
}

#[test]
fn a_slot_is_never_ahead_of_its_confirmations() {
    assert_eq!(slot(|slot| slot.events[0] = began(200, 600)), [Rule::SlotNotAhead]);
    assert_eq!(slot(|slot| slot.events[1] = confirmed(300, true, Some(420))), [Rule::SlotNotAhead]);
    assert_eq!(slot(|slot| slot.events[4] = began(600, 600)), [Rule::SlotNotAhead]);
}

#[test]
fn a_slot_keeps_acknowledged_confirmations() {
    assert_eq!(slot(|slot| slot.events[4] = began(200, 600)), [Rule::SlotKept]);
    assert_eq!(slot(|slot| slot.events[2] = confirmed(420, false, Some(300))), [Rule::SlotKept], "it was not lazy");
    assert_eq!(slot(|slot| slot.events[3] = confirmed(500, true, Some(300))), [Rule::SlotKept], "a key has changed");
}

#[test]
fn a_slot_is_lost_only_if_no_wal_was_kept_for_it() {
    assert_eq!(slot(|slot| slot.is_lost = true), [Rule::SlotKept]);
    let lost = Slot { is_lost: true, ..Slot::default() };
    assert_eq!(violated(|all| (all.slots, all.may_lose_slots) = (vec![lost], true)), []);
}
