//! The conditions of a transaction.

use bytes::Bytes;
use understudy_api::v1::{self, compare::Target};
use understudy_types::{LeaseId, Lsn, Position};

use crate::kv::keys::Keys;

/// How what a key has must relate to the target of a [`Compare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// A condition of a [`crate::Txn`]. It must hold for each of the keys that exists. If none exists, it must hold for a
/// missing key, whose numbers and version are 0.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Compare(pub(super) v1::Compare);

impl From<v1::Compare> for Compare {
    fn from(message: v1::Compare) -> Self {
        Self(message)
    }
}

impl From<Compare> for v1::Compare {
    fn from(compare: Compare) -> Self {
        compare.0
    }
}

impl Compare {
    /// At least one of the keys exists.
    pub fn exists(keys: impl Into<Keys>) -> Self {
        Self::of(keys, Relation::Equal, Target::Exists(true))
    }

    /// None of the keys exists.
    pub fn absent(keys: impl Into<Keys>) -> Self {
        Self::of(keys, Relation::Equal, Target::Exists(false))
    }

    /// Compares the value in byte order. Never holds for a missing key.
    pub fn value(keys: impl Into<Keys>, relation: Relation, value: impl Into<Bytes>) -> Self {
        Self::of(keys, relation, Target::Value(value.into()))
    }

    /// Compares the value as a decimal integer. Never holds for another value.
    pub fn number(keys: impl Into<Keys>, relation: Relation, number: i64) -> Self {
        Self::of(keys, relation, Target::Number(number))
    }

    /// Compares the position of the commit that wrote the value.
    pub fn version(keys: impl Into<Keys>, relation: Relation, version: Position) -> Self {
        Self::of(keys, relation, Target::Version(version.into()))
    }

    /// Compares [`crate::KeyInfo::created_lsn`].
    pub fn created_lsn(keys: impl Into<Keys>, relation: Relation, lsn: Lsn) -> Self {
        Self::of(keys, relation, Target::CreatedLsn(lsn.get()))
    }

    /// Compares [`crate::KeyInfo::write_count`].
    pub fn write_count(keys: impl Into<Keys>, relation: Relation, count: u64) -> Self {
        Self::of(keys, relation, Target::WriteCount(count))
    }

    /// Compares the lease of the key. `LeaseId::default()` stands for no lease.
    pub fn lease(keys: impl Into<Keys>, relation: Relation, lease: LeaseId) -> Self {
        Self::of(keys, relation, Target::Lease(lease.get()))
    }

    /// Compares the number of the keys that exist.
    pub fn key_count(keys: impl Into<Keys>, relation: Relation, count: u64) -> Self {
        Self::of(keys, relation, Target::KeyCount(count))
    }

    fn of(keys: impl Into<Keys>, relation: Relation, target: Target) -> Self {
        let relation = match relation {
            Relation::Equal => v1::Relation::Equal,
            Relation::NotEqual => v1::Relation::NotEqual,
            Relation::Less => v1::Relation::Less,
            Relation::LessOrEqual => v1::Relation::LessOrEqual,
            Relation::Greater => v1::Relation::Greater,
            Relation::GreaterOrEqual => v1::Relation::GreaterOrEqual,
        };
        Self(v1::Compare { keys: Some(keys.into().into()), relation: relation.into(), target: Some(target) })
    }
}
