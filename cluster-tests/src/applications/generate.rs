//! Random transactions over a few keys, so that they conflict often.

use bytes::Bytes;
use understudy_api::v1::compare::Target;
use understudy_api::v1::step::Step;
use understudy_api::v1::{self, Relation};
use understudy_testkit::random::Random;
use understudy_types::Position;

use super::MODELLED;

/// This key is only incremented, so its final value shows every commit that was lost or applied twice.
pub const COUNTER: &str = "txn/counter";
const KEYS: [&str; 8] = ["txn/a/0", "txn/a/1", "txn/a/2", "txn/a/3", "txn/b/0", "txn/b/1", "txn/b/2", "txn/b/3"];
const RELATIONS: [Relation; 6] = {
    use Relation::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    [Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual]
};
const DEPTH_MAX: usize = 3;

pub fn key(key: impl AsRef<[u8]>) -> v1::Keys {
    v1::Keys { keys: Some(v1::keys::Keys::Key(Bytes::copy_from_slice(key.as_ref()))) }
}

pub fn prefix(prefix: &'static str) -> v1::Keys {
    v1::Keys { keys: Some(v1::keys::Keys::Prefix(prefix.into())) }
}

pub fn steps(steps: impl IntoIterator<Item = Step>) -> Vec<v1::Step> {
    steps.into_iter().map(|step| v1::Step { step: Some(step) }).collect()
}

/// A transaction without compares.
pub fn always(then: impl IntoIterator<Item = Step>) -> v1::Txn {
    v1::Txn { then: steps(then), ..v1::Txn::default() }
}

pub fn equals(keys: v1::Keys, target: Target) -> v1::Compare {
    v1::Compare { keys: Some(keys), relation: Relation::Equal.into(), target: Some(target) }
}

pub fn put(key: &str, value: &str, expiry: Option<v1::put_step::Expiry>) -> Step {
    Step::Put(v1::PutStep {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        expiry,
        ..v1::PutStep::default()
    })
}

pub fn list(of: &'static str) -> Step {
    Step::Range(v1::RangeStep { keys: Some(prefix(of)), ..v1::RangeStep::default() })
}

pub fn count() -> Step {
    Step::Increment(v1::IncrementStep { key: COUNTER.into(), by: 1, ttl: None })
}

#[derive(Debug)]
pub struct Generator<'a> {
    pub random: &'a mut Random,
    /// A recent position, with which versions are compared.
    pub recent: Position,
}

impl Generator<'_> {
    /// Both branches increment [`COUNTER`].
    pub fn writing(&mut self) -> v1::Txn {
        let mut txn = self.txn(1, true);
        txn.then.extend(steps([count()]));
        txn.otherwise.extend(steps([count()]));
        txn
    }

    pub fn reading(&mut self) -> v1::Txn {
        let mut txn = self.txn(1, false);
        txn.then.extend(steps([list(MODELLED)]));
        txn
    }

    /// Only `then` writes. It leaves [`COUNTER`] alone, whose lock would stop all other transactions.
    pub fn for_prepare(&mut self) -> v1::Txn {
        let mut txn = self.txn(1, true);
        txn.then.extend(steps([self.put()]));
        txn.otherwise = steps([self.step(DEPTH_MAX, false)]);
        txn
    }

    /// Only what `Kv.Commit` can do. A key may occur twice, and a deleted key may be missing.
    pub fn plain(&mut self) -> v1::Txn {
        let length = self.random.pick(&[1, 2, 4]);
        always((0..length).map(|_| if self.flag() { self.put() } else { self.delete() }))
    }

    fn txn(&mut self, depth: usize, writes: bool) -> v1::Txn {
        let compares = (0..self.random.pick(&[0, 1, 1, 2])).map(|_| self.compare()).collect();
        let mut branch = || steps((0..self.random.pick(&[0, 1, 2, 3])).map(|_| self.step(depth, writes)));
        v1::Txn { compares, then: branch(), otherwise: branch() }
    }

    fn compare(&mut self) -> v1::Compare {
        let small = self.random.pick(&[0, 1, 2, 3]);
        let target = match self.random.pick(&[0, 1, 2, 3, 4, 5, 6]) {
            0 => Target::Value(self.number().to_string().into()),
            1 => Target::Number(self.number()),
            2 => Target::Version(self.recent.into()),
            3 => Target::CreatedLsn(self.recent.lsn.get()),
            4 => Target::WriteCount(small),
            5 => Target::KeyCount(small),
            _ => return equals(self.keys(), Target::Exists(self.flag())),
        };
        v1::Compare { keys: Some(self.keys()), relation: self.random.pick(&RELATIONS).into(), target: Some(target) }
    }

    fn step(&mut self, depth: usize, writes: bool) -> Step {
        let limit = self.random.pick(&[0, 0, 1, 2]);
        match self.random.pick(if writes { &[0, 1, 2, 3, 3, 3, 4, 4, 5, 6] } else { &[0, 1, 2] }) {
            0 if depth < DEPTH_MAX => Step::Txn(self.txn(depth + 1, writes)),
            0 | 1 => Step::Get(v1::GetStep { key: self.key() }),
            2 => Step::Range(v1::RangeStep {
                keys: Some(self.keys()),
                limit,
                reverse: self.flag(),
                keys_only: self.flag(),
                count_only: self.flag() && self.flag(),
            }),
            3 => self.put(),
            4 => Step::Increment(v1::IncrementStep { key: self.key(), by: self.number(), ttl: None }),
            5 => self.delete(),
            _ => {
                Step::DeleteRange(v1::DeleteRangeStep { keys: Some(self.keys()), limit, return_previous: self.flag() })
            }
        }
    }

    fn put(&mut self) -> Step {
        let value = self.number().to_string().into();
        Step::Put(v1::PutStep { key: self.key(), value, return_previous: self.flag(), ..v1::PutStep::default() })
    }

    fn delete(&mut self) -> Step {
        Step::Delete(v1::DeleteStep { key: self.key(), return_previous: self.flag() })
    }

    fn keys(&mut self) -> v1::Keys {
        match self.random.pick(&[0, 0, 1, 2]) {
            0 => key(self.key()),
            1 => prefix(self.random.pick(&["txn/a/", "txn/b/"])),
            _ => {
                let (start, end) = (self.random.pick(&KEYS[..4]).into(), self.random.pick(&KEYS[4..]).into());
                v1::Keys { keys: Some(v1::keys::Keys::Range(v1::keys::Range { start, end })) }
            }
        }
    }

    fn key(&mut self) -> Bytes {
        self.random.pick(&KEYS).into()
    }

    fn number(&mut self) -> i64 {
        self.random.pick(&[-7, -1, 0, 1, 2, 5, 10])
    }

    fn flag(&mut self) -> bool {
        self.random.pick(&[true, false])
    }
}
