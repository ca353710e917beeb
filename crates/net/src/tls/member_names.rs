//! The members for which a certificate speaks.

use std::fmt;
use std::sync::Arc;

use understudy_types::NodeName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberNames {
    Listed(Arc<[NodeName]>),
    /// Includes members that are added later.
    All,
}

impl MemberNames {
    pub fn contains(&self, name: &NodeName) -> bool {
        self.matches(name.as_str())
    }

    /// Like [`Self::contains`], for text that may be no name.
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Listed(names) => names.iter().any(|listed| listed.matches(name)),
            Self::All => true,
        }
    }

    pub(super) fn includes(&self, others: &Self) -> bool {
        match others {
            Self::Listed(names) => names.iter().all(|name| self.contains(name)),
            Self::All => *self == Self::All,
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        !matches!(self, Self::Listed(names) if names.len() == 1)
    }
}

impl From<NodeName> for MemberNames {
    fn from(name: NodeName) -> Self {
        Self::Listed(Arc::new([name]))
    }
}

impl fmt::Display for MemberNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listed(names) => f.write_str(&names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(" or ")),
            Self::All => f.write_str("a node with the shared certificate"),
        }
    }
}
