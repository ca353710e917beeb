//! Random transactions against a map, while their predecessors are pending or visible, and over failovers.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use understudy_engine::{
    Action, CommitError, Compare, DeletedKeys, Item, Lifetime, Output, PutMode, Relation, Step, StepResult, Target,
    Txn, TxnResult,
};
use understudy_store::{KeyRange, Order, PageLimit, Scan, Values};
use understudy_types::{Lsn, Position, RequestId, TimelineId};
use understudy_wal::{Expiry, KeyMeta};

use super::rig::{Rig, asked};
use crate::common::*;
use crate::writes::Submit;

#[derive(Debug, Clone, Default)]
struct Model(BTreeMap<Bytes, Item>);

fn number(value: &[u8]) -> Option<i64> {
    String::from_utf8_lossy(value).parse().ok()
}

impl Model {
    fn range(&self, keys: &KeyRange) -> Vec<Item> {
        self.0.values().filter(|item| keys.contains(&item.key)).cloned().collect()
    }

    fn holds(&self, Compare { keys, relation, target }: &Compare) -> bool {
        let items = self.range(keys);
        let order = |item: Option<&Item>| match target {
            Target::Value(value) => item.map(|item| item.value.cmp(value)),
            Target::Number(target) => item.map_or(Some(0), |item| number(&item.value)).map(|found| found.cmp(target)),
            Target::Version(target) => {
                let found = item.map(|item| item.version).unwrap_or_default();
                Some(found.timeline.cmp(&target.timeline).then(found.lsn.cmp(&target.lsn)))
            }
            Target::Modified(lsn) => Some(item.map_or(Lsn::INVALID, |item| item.version.lsn).cmp(lsn)),
            Target::Created(lsn) => Some(item.map_or(Lsn::INVALID, |item| item.meta.created).cmp(lsn)),
            Target::Writes(writes) => Some(item.map_or(0, |item| item.meta.writes).cmp(writes)),
            Target::Lease(lease) => Some(0.cmp(&lease.get())),
            Target::Exists(exists) => Some(item.is_some().cmp(exists)),
            Target::KeyCount(count) => Some((items.len() as u64).cmp(count)),
        };
        let accepts = match relation {
            Relation::Equal => Ordering::is_eq,
            Relation::NotEqual => Ordering::is_ne,
            Relation::Less => Ordering::is_lt,
            Relation::LessOrEqual => Ordering::is_le,
            Relation::Greater => Ordering::is_gt,
            Relation::GreaterOrEqual => Ordering::is_ge,
        };
        let holds = |item| order(item).is_some_and(accepts);
        if items.is_empty() { holds(None) } else { items.iter().all(|item| holds(Some(item))) }
    }

    /// `None` if the transaction must be refused.
    fn run(&mut self, before: &Model, txn: &Txn, at: Position) -> Option<TxnResult> {
        let succeeded = txn.compares.iter().all(|compare| before.holds(compare));
        let steps = if succeeded { &txn.then } else { &txn.otherwise };
        Some(TxnResult {
            succeeded,
            results: steps.iter().map(|step| self.step(before, step, at)).collect::<Option<_>>()?,
        })
    }

    fn step(&mut self, before: &Model, step: &Step, at: Position) -> Option<StepResult> {
        let first = |items: &mut Vec<Item>, limit: &Option<u64>| {
            let rest = items.split_off(limit.map_or(items.len(), |limit| items.len().min(limit as usize)));
            rest.first().map(|item| item.key.clone())
        };
        Some(match step {
            Step::Get { key } => StepResult::Get(self.0.get(key).cloned()),
            Step::Range { keys, limit, order, values, count_only } => {
                let mut items = self.range(keys);
                if *order == Order::Descending {
                    items.reverse();
                }
                let (more, count) = (first(&mut items, limit).is_some(), items.len() as u64);
                items.iter_mut().filter(|_| *values == Values::Omit).for_each(|item| item.value.clear());
                items.retain(|_| !count_only);
                StepResult::Range { items, count, more }
            }
            Step::Put { key, value, lifetime, previous, mode } => {
                let value = match mode {
                    PutMode::Any => value.clone(),
                    PutMode::Existing => self.0.get(key).map(|_| value.clone())?,
                    PutMode::KeepValue => self.0.get(key)?.value.clone(),
                };
                StepResult::Put { previous: self.put(key, value, *lifetime, at).filter(|_| *previous) }
            }
            Step::Delete { key, previous } => {
                let found = self.0.remove(key);
                let (count, previous) = (u64::from(found.is_some()), found.into_iter().filter(|_| *previous).collect());
                StepResult::Delete(DeletedKeys { count, previous, next: None })
            }
            Step::DeleteRange { keys, limit, previous } => {
                let mut items = self.range(keys);
                let (next, count) = (first(&mut items, limit), items.len() as u64);
                self.0.retain(|key, _| items.iter().all(|item| item.key != *key));
                items.retain(|_| *previous);
                StepResult::DeleteRange(DeletedKeys { count, previous: items, next })
            }
            Step::Increment { key, by, ttl } => {
                let sum = self.0.get(key).map_or(Some(0), |item| number(&item.value))?.checked_add(*by)?;
                let lifetime = ttl.filter(|_| !self.0.contains_key(key)).map_or(Lifetime::Unchanged, Lifetime::Ttl);
                self.put(key, sum.to_string().into(), lifetime, at);
                StepResult::Increment(sum)
            }
            Step::Txn(inner) => StepResult::Txn(self.run(before, inner, at)?),
        })
    }

    fn put(&mut self, key: &Bytes, value: Bytes, lifetime: Lifetime, at: Position) -> Option<Item> {
        let old = self.0.get(key);
        let ttl = match lifetime {
            Lifetime::Unlimited | Lifetime::Lease(_) => None,
            Lifetime::Ttl(ttl) => Some(ttl),
            Lifetime::Unchanged => old.and_then(|old| old.ttl),
        };
        let meta = KeyMeta {
            created: old.map_or(at.lsn, |old| old.meta.created),
            writes: old.map_or(1, |old| old.meta.writes + u64::from(old.version != at)),
            // The clock of the rig stands at zero.
            expiry: ttl.map_or(Expiry::Never, |ttl| Expiry::At(ttl.as_secs() * 1_000)),
            ..KeyMeta::default()
        };
        self.0.insert(key.clone(), Item { key: key.clone(), value, version: at, meta, ttl })
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    vec(prop_oneof![Just(0_u8), Just(b'a'), Just(0xFF)], 1..3).prop_map(Bytes::from)
}

fn keys() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        key().prop_map(KeyRange::single),
        key().prop_map(KeyRange::prefix),
        (key(), proptest::option::of(key())).prop_map(|(start, end)| KeyRange { start, end }),
        Just(KeyRange::default()),
    ]
}

fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![10 => (-2_i64..3).prop_map(|number| number.to_string().into()), 1 => Just("text".into())]
}

fn compare() -> impl Strategy<Value = Compare> {
    use Relation::*;
    let lsn = || prop_oneof![Just(Lsn::INVALID), (0_u64..400).prop_map(|steps| SIZE.log_start().advance(8 * steps))];
    let target = prop_oneof![
        value().prop_map(Target::Value),
        (-2_i64..3).prop_map(Target::Number),
        (0_u32..3, lsn()).prop_map(|(timeline, lsn)| Target::Version(Position::new(TimelineId::new(timeline), lsn))),
        lsn().prop_map(Target::Modified),
        lsn().prop_map(Target::Created),
        (0_u64..4).prop_map(Target::Writes),
        any::<bool>().prop_map(Target::Exists),
        (0_u64..5).prop_map(Target::KeyCount),
    ];
    let relation = proptest::sample::select(vec![Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual]);
    (keys(), relation, target).prop_map(|(keys, relation, target)| Compare { keys, relation, target })
}

fn txn_of(step: BoxedStrategy<Step>) -> impl Strategy<Value = Txn> {
    (vec(compare(), 0..3), vec(step.clone(), 0..5), vec(step, 0..4)).prop_map(|(compares, then, otherwise)| Txn {
        compares,
        then,
        otherwise,
    })
}

fn txn() -> impl Strategy<Value = Txn> {
    let (limit, ttl) = (|| proptest::option::of(1_u64..4), || (1_u64..4).prop_map(Duration::from_secs));
    let lifetime = prop_oneof![Just(Lifetime::Unlimited), Just(Lifetime::Unchanged), ttl().prop_map(Lifetime::Ttl)];
    let by = prop_oneof![20 => -3_i64..4, 1 => Just(i64::MAX)];
    let mode = prop_oneof![20 => Just(PutMode::Any), 1 => Just(PutMode::Existing), 1 => Just(PutMode::KeepValue)];
    let step = prop_oneof![
        2 => key().prop_map(|key| Step::Get { key }),
        4 => (keys(), limit(), any::<[bool; 3]>()).prop_map(|(keys, limit, [reverse, keys_only, count_only])| Step::Range {
            keys,
            limit,
            order: if reverse { Order::Descending } else { Order::Ascending },
            values: if keys_only { Values::Omit } else { Values::Read },
            count_only,
        }),
        8 => (key(), value(), lifetime, any::<bool>(), mode)
            .prop_map(|(key, value, lifetime, previous, mode)| Step::Put { key, value, lifetime, previous, mode }),
        2 => (key(), any::<bool>()).prop_map(|(key, previous)| Step::Delete { key, previous }),
        1 => (keys(), limit(), any::<bool>()).prop_map(|(keys, limit, previous)| Step::DeleteRange { keys, limit, previous }),
        2 => (key(), by, proptest::option::of(ttl())).prop_map(|(key, by, ttl)| Step::Increment { key, by, ttl }),
    ];
    txn_of(step.prop_recursive(2, 12, 4, |inner| txn_of(inner.boxed()).prop_map(Step::Txn)).boxed())
}

/// The transactions of a round are pending together. A failover may follow it.
async fn check(rounds: Vec<(Vec<Txn>, bool)>) {
    let (mut rig, mut model, mut done) = (Rig::new(), Model::default(), Vec::new());
    let mut ids = (1_u128..).map(|number| Some(RequestId::new(number.to_be_bytes())));
    for (txns, fails_over) in rounds {
        rig.hold().await;
        let (engine, mut waiting) = (rig.engine.clone(), Vec::new());
        for txn in txns.into_iter().map(Arc::new) {
            let id = ids.next().unwrap();
            let mut answer = Box::pin(futures::future::maybe_done(
                engine.execute(asked(id, Action::Txn(Arc::clone(&txn))), deadline()),
            ));
            let _queued = futures::poll!(&mut answer);
            waiting.push((id, txn, answer));
        }
        commit(&engine, local(Vec::new())).await.unwrap();
        rig.release();
        for (id, txn, mut answer) in waiting {
            answer.as_mut().await;
            let answer = answer.as_mut().take_output().unwrap();
            let (mut after, at) =
                (model.clone(), answer.as_ref().map(|done| done.committed.position).unwrap_or_default());
            match (after.run(&model, &txn, at), answer) {
                (Some(expected), Ok(executed)) => {
                    assert_eq!(
                        (executed.succeeded, executed.output),
                        (expected.succeeded, Output::Results(expected.clone()))
                    );
                    done.push((id, txn, at, expected));
                    model = after;
                }
                (None, Err(CommitError::Refused(_))) => {}
                (expected, answer) => panic!("expected {expected:?}, got {answer:?}"),
            }
        }
        let everything = Scan::new(KeyRange::default(), PageLimit { entries_max: 99, bytes_max: 9_999 });
        assert_eq!(
            Vec::from_iter(engine.scan(&everything, rig.visible()).unwrap().entries),
            model.range(&KeyRange::default())
        );
        if fails_over {
            rig.fail_over();
        }
    }
    for (id, txn, at, expected) in done {
        let again = rig.execute(id, Action::Txn(Arc::clone(&txn))).await.unwrap();
        assert_eq!(
            (again.committed.position, again.committed.already_done, again.succeeded),
            (at, true, expected.succeeded)
        );
        assert_eq!(rig.engine.replay(&txn, at).unwrap(), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn transactions_and_their_retries_agree_with_a_map(rounds in vec((vec(txn(), 1..6), prop::bool::weighted(0.2)), 1..6)) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(check(rounds));
    }
}
