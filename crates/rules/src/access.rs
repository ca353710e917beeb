//! Who may do what: users, roles and host rules.
//!
//! [`Access`] is part of the cluster state, so witnesses know it, an operator can log in while there is no primary, and a reader of
//! the WAL sees no hash. A front describes what a request has proved as a [`Caller`], and [`check()`] decides (INV-ACCESS). Hashes
//! and signatures are computed elsewhere.
//!
//! | module | what it decides |
//! |---|---|
//! | `check` | whether a caller may do something |
//! | `change` | how users, roles and rules change, and whether a change would lock somebody out |
//! | `hosts` | the syntax of host rules, and which rule matches |
//! | `initial` | the users of a cluster that is created with an admin |
//! | `ranges` | which keys a role covers |
//! | [`token`] | the syntax of tokens |

mod change;
mod check;
mod hosts;
mod initial;
mod name;
mod ranges;
pub mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use understudy_types::DurabilityLevel;

pub use self::change::{Change, ChangeError, DefaultDurability, Grant};
pub use self::check::{AccessDenial, Caller, Credentials, KeyUse, Login, Need, TokenProblem, check, check_login};
pub use self::hosts::{HostRule, HostRuleError, Method, default_host_rules, parse_host_rules};
pub use self::initial::InitialAdmin;
pub use self::name::{Name, NameError};
pub use self::ranges::{Range, Ranges};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Access {
    /// Every change increments it. A cluster made from a restore continues the count.
    pub revision: u64,
    /// While it is off, everybody may do everything.
    pub enabled: bool,
    /// Stored format only; the checks of INV-RIGHTS always apply.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strict: bool,
    pub users: BTreeMap<Name, User>,
    /// The names that had a user and have none now, the oldest first; see [`Self::reserved_names`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_users: Vec<Name>,
    /// Without the built-in roles.
    pub roles: BTreeMap<Name, Role>,
    /// If it is empty, [`default_host_rules`] apply.
    pub host_rules: Vec<HostRule>,
    /// Signs tokens. The first change sets it. It never leaves the cluster, so a restored copy accepts no token of the original.
    pub token_key: Option<Secret>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct User {
    /// The revision that added the user, which tells it from earlier users of its name. Zero before cluster version 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub id: u64,
    pub password: Option<Password>,
    pub roles: BTreeSet<Name>,
    pub limits: RateLimits,
    /// The level of the user's commits that do not specify one; `None` for that of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_durability: Option<DurabilityLevel>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// argon2id, in the PHC string format.
    pub hash: Secret,
    /// The revision that set the password. Tokens name it, so they end with the password, even if the user is removed and added again.
    pub epoch: u64,
}

/// What a user may ask of each node. Zero means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RateLimits {
    pub requests_per_second: u64,
    pub bytes_per_second: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Role {
    pub read: Ranges,
    pub write: Ranges,
}

/// The roles that every cluster has. They cannot be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BuiltIn {
    Admin,
    /// Sees the state of the cluster, and no key.
    Monitor,
    /// Reads all keys, the WAL and backups, and writes no key.
    Replication,
    ReadWrite,
    ReadOnly,
}

impl BuiltIn {
    pub const ALL: [Self; 5] = [Self::Admin, Self::Monitor, Self::Replication, Self::ReadWrite, Self::ReadOnly];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Monitor => "monitor",
            Self::Replication => "replication",
            Self::ReadWrite => "readwrite",
            Self::ReadOnly => "readonly",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }

    pub const fn reads_all_keys(self) -> bool {
        !matches!(self, Self::Monitor)
    }

    pub const fn writes_all_keys(self) -> bool {
        matches!(self, Self::Admin | Self::ReadWrite)
    }
}

impl User {
    pub fn has(&self, role: BuiltIn) -> bool {
        self.roles.contains(role.as_str())
    }
}

impl Access {
    /// The host rules that are in force.
    pub fn effective_host_rules(&self) -> &[HostRule] {
        if self.host_rules.is_empty() { default_host_rules() } else { &self.host_rules }
    }

    /// The default level of the user that `caller` names; `None` if it has none, or access control is off. [`check()`]
    /// decides whether the caller is this user.
    pub fn default_durability(&self, caller: &Caller) -> Option<DurabilityLevel> {
        let (true, Caller::Client(credentials)) = (self.enabled, caller) else { return None };
        self.users.get(credentials.name()?)?.default_durability
    }

    /// Whether the commits of some user wait for no standby by default.
    pub fn has_local_default(&self) -> bool {
        let mut levels = self.users.values().filter_map(|user| user.default_durability);
        self.enabled && levels.any(|level| matches!(level, DurabilityLevel::Off | DurabilityLevel::Local))
    }

    /// The keys that `user` may not read through a lease, in ascending order.
    pub fn unreadable(&self, user: &User) -> Vec<Range> {
        self.withheld(user, BuiltIn::reads_all_keys, |role| &role.read)
    }

    /// The prefixes among the grants of `user`, in ascending order; none if it may read all keys.
    pub fn readable_prefixes(&self, user: &User) -> impl Iterator<Item = Vec<u8>> + use<> {
        let gaps = self.unreadable(user);
        let starts = std::iter::once(Some(Vec::new())).chain(gaps.iter().map(|gap| gap.end.clone()));
        let ends = gaps.iter().map(|gap| gap.start.clone());
        let granted: Vec<_> = starts.zip(ends).filter_map(|(start, end)| Some((start?, end))).collect();
        granted.into_iter().flat_map(|(start, end)| ranges::prefixes_between(&start, &end))
    }

    /// Like [`Self::unreadable`], for writing through a lease or a prepared transaction.
    pub fn unwritable(&self, user: &User) -> Vec<Range> {
        self.withheld(user, BuiltIn::writes_all_keys, |role| &role.write)
    }

    fn withheld(&self, user: &User, grants_all: fn(BuiltIn) -> bool, granted: fn(&Role) -> &Ranges) -> Vec<Range> {
        if BuiltIn::ALL.into_iter().any(|role| grants_all(role) && user.has(role)) {
            return Vec::new();
        }
        ranges::gaps(user.roles.iter().filter_map(|role| self.roles.get(role)).map(granted))
    }

    /// The names under which a removed user could get in as a new one, because a certificate or a `trust` rule knows only the name.
    pub fn reserved_names(&self, accepts_certificates: bool) -> impl Iterator<Item = &Name> {
        let trusting = self.host_rules.iter().filter(|rule| rule.method == Method::Trust);
        let trusted: BTreeSet<&Name> = trusting.flat_map(HostRule::names).collect();
        self.removed_users.iter().filter(move |name| accepts_certificates || trusted.contains(name))
    }

    /// Whether nothing was ever changed.
    pub fn is_unused(&self) -> bool {
        self.revision == 0
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Text that must not reach a log: its `Debug` hides it, and it has no `Display`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// The cluster state is copied often and its users seldom change, so the copies share them.
pub(crate) mod shared {
    use super::{Access, Arc, Deserialize, Deserializer, Serialize, Serializer};

    pub fn is_default(access: &Access) -> bool {
        super::is_default(access)
    }

    pub fn serialize<S: Serializer>(access: &Arc<Access>, serializer: S) -> Result<S::Ok, S::Error> {
        Access::serialize(access, serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Access>, D::Error> {
        Access::deserialize(deserializer).map(Arc::new)
    }
}

#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod tests;
