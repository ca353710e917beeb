//! Changes of users, roles and host rules.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use understudy_types::limits::{ACCESS_BATCH_BYTES_MAX, ACCESS_BYTES_MAX, REMOVED_USERS_MAX, ROLES_MAX, USERS_MAX};
use understudy_types::{ClusterVersion, DurabilityLevel};

use super::{
    Access, BuiltIn, Caller, HostRule, Name, Need, Password, Range, Ranges, RateLimits, Role, Secret, User, check,
};
use crate::state::replay::Since;

/// Passwords are hashes here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Enable(bool),
    /// See [`Access::strict`].
    Strict(bool),
    AddUser {
        name: Name,
        password: Option<Secret>,
        roles: BTreeSet<Name>,
        limits: RateLimits,
    },
    RemoveUser {
        name: Name,
    },
    SetPassword {
        name: Name,
        password: Option<Secret>,
    },
    /// A limit or a default of `None` stays as it is.
    ChangeUser {
        name: Name,
        add_roles: BTreeSet<Name>,
        remove_roles: BTreeSet<Name>,
        requests_per_second: Option<u64>,
        bytes_per_second: Option<u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        default_durability: Option<DefaultDurability>,
    },
    AddRole {
        name: Name,
        grants: Vec<Grant>,
    },
    RemoveRole {
        name: Name,
    },
    ChangeRole {
        name: Name,
        grant: Vec<Grant>,
        revoke: Vec<Grant>,
    },
    /// No rules mean the default rules.
    SetHostRules {
        rules: Vec<HostRule>,
    },
    /// Somebody who has the data directory of a node gets in again: the user becomes an admin with this password and no limits, and
    /// `rule` becomes the first host rule.
    Regain {
        name: Name,
        password: Secret,
        rule: HostRule,
    },
    /// All of these in their order, or none. No request sees a state between them.
    Batch(Vec<Change>),
}

impl Change {
    /// All users and roles that it mentions.
    pub(crate) fn names(&self) -> Vec<&Name> {
        match self {
            Self::Enable(_) | Self::Strict(_) => Vec::new(),
            Self::AddUser { name, roles, .. } => roles.iter().chain([name]).collect(),
            Self::ChangeUser { name, add_roles, remove_roles, .. } => {
                add_roles.iter().chain(remove_roles).chain([name]).collect()
            }
            Self::RemoveUser { name }
            | Self::SetPassword { name, .. }
            | Self::AddRole { name, .. }
            | Self::RemoveRole { name }
            | Self::ChangeRole { name, .. } => vec![name],
            Self::SetHostRules { rules } => rules.iter().flat_map(HostRule::names).collect(),
            Self::Regain { name, rule, .. } => rule.names().chain([name]).collect(),
            Self::Batch(changes) => changes.iter().flat_map(Self::names).collect(),
        }
    }

    /// An upper bound of the size as JSON, without a password.
    fn stored_bytes(&self) -> usize {
        let grant_bytes = |grant: &Grant| 40 + range_bytes(&grant.range);
        let content = match self {
            Self::Batch(changes) => return changes.iter().map(Self::stored_bytes).sum(),
            Self::AddRole { grants, .. } => grants.iter().map(grant_bytes).sum(),
            Self::ChangeRole { grant, revoke, .. } => grant.iter().chain(revoke).map(grant_bytes).sum(),
            Self::SetHostRules { rules } => rules.iter().map(|rule| rule.to_string().len() + 3).sum(),
            Self::Enable(_)
            | Self::Strict(_)
            | Self::AddUser { .. }
            | Self::RemoveUser { .. }
            | Self::SetPassword { .. }
            | Self::ChangeUser { .. }
            | Self::RemoveRole { .. }
            | Self::Regain { .. } => 0,
        };
        200 + content + self.names().iter().map(|name| name.as_str().len() + 4).sum::<usize>()
    }
}

fn range_bytes(range: &Range) -> usize {
    24 + 4 * (range.start.len() + range.end.as_ref().map_or(0, Vec::len))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DefaultDurability {
    OfCluster,
    Own(DurabilityLevel),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub range: Range,
    pub read: bool,
    pub write: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    #[error("the users or roles have changed meanwhile; try again")]
    Stale,
    #[error("user {0} exists already; see `understudy user list`")]
    UserExists(Name),
    #[error("role {0} exists already; see `understudy role list`")]
    RoleExists(Name),
    #[error("there is no user {0}; see `understudy user list`")]
    NoUser(Name),
    #[error("there is no role {0}; see `understudy role list`")]
    NoRole(Name),
    #[error("role {0} is built in and cannot be changed; add a role of your own")]
    BuiltIn(Name),
    #[error("a grant must be for reading or writing, and its end must be after its start")]
    EmptyGrant,
    #[error("a cluster has at most {max} {what}; remove some")]
    TooMany { what: String, max: usize },
    #[error("no user would have the role admin; first use `user add NAME --role admin`")]
    NoAdmin,
    #[error("this change would lock you out, so nothing was changed: {0}")]
    LockedOut(String),
    #[error("one step changes at most {ACCESS_BATCH_BYTES_MAX} bytes of users and grants; change fewer at once")]
    BatchTooLarge,
    #[error(
        "the certificates or trust rules of the removed user {0} would admit a new one; choose another name, or revoke them and \
         use `user add {0} --reuse-name`"
    )]
    ReservedName(Name),
}

impl Access {
    /// The result of a change. It depends only on the arguments.
    pub fn changed(&self, change: &Change) -> Result<Self, ChangeError> {
        let mut next = Self { revision: self.revision + 1, ..self.clone() };
        next.apply(change)?;
        next.removed_users.retain(|name| !next.users.contains_key(name));
        if next.enabled && !next.users.values().any(|user| user.has(BuiltIn::Admin)) {
            return Err(ChangeError::NoAdmin);
        }
        // The way back in must work at any limit.
        if !matches!(change, Change::Regain { .. }) {
            next.check_growth(self)?;
        }
        Ok(next)
    }

    /// Like [`Self::changed`], with the ids of new users and the names of removed ones if all members of a cluster of this version
    /// store them (INV-RIGHTS).
    pub fn changed_in(&self, version: ClusterVersion, change: &Change) -> Result<Self, ChangeError> {
        let mut next = self.changed(change)?;
        if Since::StrictRights.holds_in(version) {
            for (_, user) in next.users.iter_mut().filter(|(name, _)| !self.users.contains_key(*name)) {
                user.id = next.revision;
            }
        }
        if Since::RemovedUsers.holds_in(version) {
            next.removed_users.extend(self.users.keys().filter(|name| !next.users.contains_key(*name)).cloned());
            let excess = next.removed_users.len().saturating_sub(REMOVED_USERS_MAX);
            next.removed_users.drain(..excess);
        }
        Ok(next)
    }

    /// Refuses a change that adds a user under a [reserved name](Self::reserved_names). Whoever proposes a change checks this, unless
    /// an admin has confirmed the name: it depends on the TLS of the servers, which Raft does not know.
    pub fn check_new_names(&self, change: &Change, accepts_certificates: bool) -> Result<(), ChangeError> {
        // A change that fails adds nobody.
        let Ok(next) = self.changed(change) else { return Ok(()) };
        let reused = self.reserved_names(accepts_certificates).find(|name| next.users.contains_key(*name));
        reused.map_or(Ok(()), |name| Err(ChangeError::ReservedName(name.clone())))
    }

    /// Refuses a change from `self` to `next` after which its author could not come back in the same way. Only an admin changes
    /// others, so an admin always remains.
    pub fn check_author_remains(&self, next: &Self, author: &Caller) -> Result<(), ChangeError> {
        let need = if check(self, author, Need::Admin).is_ok() { Need::Admin } else { Need::User };
        // Authors know the password that they set.
        let mut returning = author.clone();
        if let Caller::Client(credentials) = &mut returning
            && let Some(Ok(login)) = &mut credentials.login
            && let Some(before) = self.users.get(&login.user).and_then(|user| user.password.as_ref())
            && before.epoch == login.password_epoch
        {
            match next.users.get(&login.user).and_then(|user| user.password.as_ref()) {
                Some(password) => login.password_epoch = password.epoch,
                None if credentials.certified.as_ref() == Some(&login.user) => credentials.login = None,
                None if next.enabled => {
                    return Err(ChangeError::LockedOut(
                        "it removes your user or password; ask another admin".to_owned(),
                    ));
                }
                None => {}
            }
        }
        check(next, &returning, need).map(drop).map_err(|denied| ChangeError::LockedOut(denied.to_string()))
    }

    fn apply(&mut self, change: &Change) -> Result<(), ChangeError> {
        let epoch = self.revision;
        let password_of = |hash: &Secret| Password { hash: hash.clone(), epoch };
        match change {
            Change::Enable(enabled) => self.enabled = *enabled,
            Change::Strict(strict) => self.strict = *strict,
            Change::AddUser { name, .. } if self.users.contains_key(name) => {
                return Err(ChangeError::UserExists(name.clone()));
            }
            Change::AddUser { name, password, roles, limits } => {
                self.check_roles(roles)?;
                let password = password.as_ref().map(password_of);
                let user = User { password, roles: roles.clone(), limits: *limits, ..User::default() };
                self.users.insert(name.clone(), user);
            }
            Change::RemoveUser { name } => {
                self.users.remove(name).ok_or_else(|| ChangeError::NoUser(name.clone()))?;
            }
            Change::SetPassword { name, password } => self.user(name)?.password = password.as_ref().map(password_of),
            Change::ChangeUser {
                name,
                add_roles,
                remove_roles,
                requests_per_second,
                bytes_per_second,
                default_durability,
            } => {
                self.check_roles(add_roles)?;
                self.check_roles(remove_roles)?;
                let User { roles, limits, default_durability: level, .. } = self.user(name)?;
                *roles = &(&*roles | add_roles) - remove_roles;
                limits.requests_per_second = requests_per_second.unwrap_or(limits.requests_per_second);
                limits.bytes_per_second = bytes_per_second.unwrap_or(limits.bytes_per_second);
                *level = match default_durability {
                    None => *level,
                    Some(DefaultDurability::OfCluster) => None,
                    Some(DefaultDurability::Own(own)) => Some(*own),
                };
            }
            Change::AddRole { name, .. } if self.has_role(name) => return Err(ChangeError::RoleExists(name.clone())),
            Change::AddRole { name, grants } => {
                self.roles.entry(name.clone()).or_default().edit(grants, Ranges::add)?
            }
            Change::RemoveRole { name } => {
                self.role(name)?;
                self.roles.remove(name);
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            Change::ChangeRole { name, grant, revoke } => {
                let role = self.role(name)?;
                role.edit(grant, Ranges::add)?;
                role.edit(revoke, Ranges::remove)?;
            }
            Change::Batch(_) if change.stored_bytes() > ACCESS_BATCH_BYTES_MAX => {
                return Err(ChangeError::BatchTooLarge);
            }
            Change::Batch(changes) => changes.iter().try_for_each(|change| self.apply(change))?,
            Change::SetHostRules { rules } => self.host_rules.clone_from(rules),
            Change::Regain { name, password, rule } => {
                let user = self.users.entry(name.clone()).or_default();
                user.roles.extend(BuiltIn::Admin.as_str().parse::<Name>());
                (user.password, user.limits) = (Some(password_of(password)), RateLimits::default());
                let others = self.effective_host_rules().iter().filter(|other| *other != rule);
                self.host_rules = [rule].into_iter().chain(others).cloned().collect();
            }
        }
        Ok(())
    }

    fn user(&mut self, name: &Name) -> Result<&mut User, ChangeError> {
        self.users.get_mut(name).ok_or_else(|| ChangeError::NoUser(name.clone()))
    }

    fn role(&mut self, name: &Name) -> Result<&mut Role, ChangeError> {
        if BuiltIn::named(name.as_str()).is_some() {
            return Err(ChangeError::BuiltIn(name.clone()));
        }
        self.roles.get_mut(name).ok_or_else(|| ChangeError::NoRole(name.clone()))
    }

    fn has_role(&self, name: &Name) -> bool {
        BuiltIn::named(name.as_str()).is_some() || self.roles.contains_key(name)
    }

    fn check_roles(&self, names: &BTreeSet<Name>) -> Result<(), ChangeError> {
        names.iter().find(|name| !self.has_role(name)).map_or(Ok(()), |name| Err(ChangeError::NoRole(name.clone())))
    }

    fn check_growth(&self, before: &Self) -> Result<(), ChangeError> {
        for (what, now, before, max) in [
            ("users", self.users.len(), before.users.len(), USERS_MAX),
            ("roles", self.roles.len(), before.roles.len(), ROLES_MAX),
            ("bytes of users, grants and host rules", self.stored_bytes(), before.stored_bytes(), ACCESS_BYTES_MAX),
        ] {
            if now > max && now > before {
                return Err(ChangeError::TooMany { what: what.to_owned(), max });
            }
        }
        Ok(())
    }

    /// An upper bound of the size as JSON, in which a byte of a key takes up to four. A restore sends all of it in one Raft message.
    pub(super) fn stored_bytes(&self) -> usize {
        let name = |name: &Name| name.as_str().len() + 4;
        let users = self.users.iter().map(|(key, user)| {
            name(key) + 300 + user.roles.iter().map(name).sum::<usize>() + user.default_durability.map_or(0, |_| 40)
        });
        let roles = self.roles.iter().map(|(key, role)| {
            name(key) + 24 + role.read.as_slice().iter().chain(role.write.as_slice()).map(range_bytes).sum::<usize>()
        });
        let rules = self.host_rules.iter().map(|rule| rule.to_string().len() + 3);
        256 + users.chain(roles).chain(rules).chain(self.removed_users.iter().map(name)).sum::<usize>()
    }
}

impl Role {
    fn edit(&mut self, grants: &[Grant], edit: fn(&mut Ranges, &Range)) -> Result<(), ChangeError> {
        for Grant { range, read, write } in grants {
            if range.is_empty() || !(*read || *write) {
                return Err(ChangeError::EmptyGrant);
            }
            for (is_meant, ranges) in [(read, &mut self.read), (write, &mut self.write)] {
                if *is_meant {
                    edit(ranges, range);
                }
            }
        }
        Ok(())
    }
}

/// What its author did, for the log of decisions: a predicate in the past tense.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &BTreeSet<Name>| names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
        match self {
            Self::Enable(enabled) => write!(f, "turned access control {}", if *enabled { "on" } else { "off" }),
            Self::Strict(strict) => write!(f, "turned strict rights {}", if *strict { "on" } else { "off" }),
            Self::AddUser { name, roles, .. } => write!(f, "added user {name} with the roles [{}]", list(roles)),
            Self::RemoveUser { name } => write!(f, "removed user {name}"),
            Self::SetPassword { name, password: Some(_) } => write!(f, "set the password of user {name}"),
            Self::SetPassword { name, password: None } => write!(f, "removed the password of user {name}"),
            Self::ChangeUser { name, add_roles, remove_roles, default_durability, .. } => {
                match (add_roles.is_empty() && remove_roles.is_empty(), default_durability) {
                    (true, None) => write!(f, "changed the limits of user {name}")?,
                    (true, Some(_)) => write!(f, "changed user {name}")?,
                    (false, _) => {
                        write!(
                            f,
                            "changed user {name}: granted [{}], revoked [{}]",
                            list(add_roles),
                            list(remove_roles)
                        )?;
                    }
                }
                match default_durability {
                    None => Ok(()),
                    Some(DefaultDurability::OfCluster) => f.write_str("; its default durability is the cluster's"),
                    Some(DefaultDurability::Own(level)) => write!(f, "; its default durability is {level}"),
                }
            }
            Self::AddRole { name, .. } => write!(f, "added role {name}"),
            Self::RemoveRole { name } => write!(f, "removed role {name}"),
            Self::ChangeRole { name, .. } => write!(f, "changed the grants of role {name}"),
            Self::SetHostRules { .. } => f.write_str("replaced the host rules"),
            Self::Regain { name, .. } => write!(f, "made user {name} an admin with a new password"),
            Self::Batch(changes) => f.write_str(&changes.iter().map(Self::to_string).collect::<Vec<_>>().join("; ")),
        }
    }
}
