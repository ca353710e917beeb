//! Plans the changes of roles, users and host rules, and tries them on a copy with the rules of the servers.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use understudy_rules::access::{
    Access, BuiltIn, Caller, Change, ChangeError, Credentials, Grant, Login, Name, Need, RateLimits, Role, check,
    default_host_rules,
};

use super::{CurrentState, File, Record, Step, to_wire, unnamed_access};
use crate::exit::UsageError;
use crate::security::access::role;

/// The checks that need no passwords, so that they can run before a rollout.
pub fn check_access(file: &File, present: &Access) -> anyhow::Result<()> {
    ensure!(
        !present.enabled || file.access.enabled != Some(false),
        UsageError(
            "access control is on, and a file never turns it off; enable it, or use `access disable`".to_owned()
        )
    );

    // The servers show only those removed users whose names they refuse.
    if let Some(name) = present.removed_users.iter().find(|name| file.users.contains_key(*name)) {
        return Err(UsageError(ChangeError::ReservedName(name.clone()).to_string()).into());
    }

    for role in file.granted_roles() {
        let exists = BuiltIn::named(role.as_str()).is_some()
            || file.roles.contains_key(role)
            || present.roles.contains_key(role);
        ensure!(exists, UsageError(format!("there is no role {role}, neither in the file nor in the cluster")));
    }
    Ok(())
}

/// The changes of a plan, in the order in which they are made.
#[derive(Default)]
struct Changes {
    /// They come first, so that a replaced password never gets a new right.
    passwords: Vec<Change>,
    granted: Vec<Change>,
    revoked: Vec<Change>,
    /// They come last, so that they never have the old grants of their roles.
    new_users: Vec<Change>,
}

pub(super) fn plan(file: &File, found: &CurrentState, record: &mut Record<'_>) -> anyhow::Result<Vec<Step>> {
    let present = &found.access;
    let mut changes = Changes::default();
    changes.plan_roles(file, present, record)?;
    changes.plan_users(file, found, record)?;

    let mut rights = changes.granted;
    if let Some(rules) = &file.access.host_rules {
        let effective = if rules.is_empty() { default_host_rules() } else { rules };
        if effective != present.effective_host_rules() {
            rights.push(Change::SetHostRules { rules: rules.clone() });
        }
    }
    rights.extend(changes.revoked);
    rights.extend(removals(file, present, record));
    if rights.len() > 1 {
        rights = vec![Change::Batch(rights)];
    }
    let enable = (file.access.enabled == Some(true) && !present.enabled).then_some(Change::Enable(true));

    let mut next = present.clone();
    let mut steps = Vec::new();
    for change in changes.passwords.into_iter().chain(rights).chain(changes.new_users).chain(enable) {
        next = next.changed(&change).map_err(|error| {
            // A new admin of the file comes later, and cannot be the caller.
            if error == ChangeError::NoAdmin && present.enabled {
                return UsageError(
                    "the file would lock you out; apply it as a user who keeps the role admin".to_owned(),
                );
            }
            UsageError(format!("the file does not fit the cluster: {error}"))
        })?;
        found.caller.as_ref().map_or(Ok(()), |caller| check_caller_remains(&next, caller))?;
        steps.push(Step::access(change, present));
    }

    if next.enabled
        && !present.enabled
        && let Some(unnamed) = unnamed_access(file, &next)
    {
        bail!(UsageError(format!(
            "cannot turn access control on, because anybody could have added these to the open cluster: {unnamed}; \
             remove them, or name them in the file"
        )));
    }
    steps.extend(beyond(file, &next, record)?.into_iter().map(Step::Warn));
    Ok(steps)
}

impl Changes {
    fn plan_roles(&mut self, file: &File, present: &Access, record: &mut Record<'_>) -> anyhow::Result<()> {
        for (name, wanted) in &file.roles {
            let table = format!("roles.{name}");
            let earlier: Role = record.own(&table)?.unwrap_or_default();
            if let Some(wanted) = wanted {
                record.set(&table, &union(&earlier, wanted), wanted)?;
            }

            let Some(role) = present.roles.get(name) else {
                let grants = wanted.as_ref().map(grants).unwrap_or_default();
                self.granted.push(Change::AddRole { name: name.clone(), grants });
                continue;
            };
            let Some(wanted) = wanted else { continue };
            let only_own = record.of_others(&table)?.iter().fold(earlier, |own, other| without(&own, other));
            let next = union(&without(role, &only_own), wanted);
            self.granted.extend(change_grants(name, grants(&without(&next, role)), Vec::new()));
            self.revoked.extend(change_grants(name, Vec::new(), grants(&without(role, &next))));
        }
        Ok(())
    }

    fn plan_users(&mut self, file: &File, found: &CurrentState, record: &mut Record<'_>) -> anyhow::Result<()> {
        for (name, wanted) in &file.users {
            let table = format!("users.{name}");
            let earlier: BTreeSet<Name> = record.own(&table)?.unwrap_or_default();
            if let Some(roles) = &wanted.roles {
                record.set(&table, &(&earlier | roles), roles)?;
            }

            let password = wanted.password.clone();
            let Some(user) = found.access.users.get(name) else {
                let roles = wanted.roles.clone().unwrap_or_default();
                let limits = RateLimits::default();
                self.new_users.push(Change::AddUser { name: name.clone(), password, roles, limits });
                continue;
            };
            if password.is_some() && !found.right_passwords.contains(name) {
                self.passwords.push(Change::SetPassword { name: name.clone(), password });
            }

            let Some(roles) = &wanted.roles else { continue };
            let of_others: Vec<BTreeSet<Name>> = record.of_others(&table)?;
            let dropped = of_others.iter().fold(&earlier - roles, |own, other| &own - other);
            self.granted.extend(change_roles(name, roles - &user.roles, BTreeSet::new()));
            self.revoked.extend(change_roles(name, BTreeSet::new(), &dropped & &user.roles));
        }
        Ok(())
    }
}

/// Describes the rights that remain in `next` although the file does not give them.
fn beyond(file: &File, next: &Access, record: &Record<'_>) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (name, user) in &next.users {
        let extra: BTreeSet<Name> = match file.users.get(name) {
            Some(wanted) => wanted.roles.as_ref().map(|roles| &user.roles - roles).unwrap_or_default(),
            // Files without an owner may share the users among them.
            None if file.owner.is_none() => continue,
            None => &user.roles & &record.own(&format!("users.{name}"))?.unwrap_or_default(),
        };
        warnings.extend(extra.iter().map(|role| format!("user {name} keeps the role {role}")));
    }

    for (name, role) in &next.roles {
        let Some(Some(wanted)) = file.roles.get(name) else { continue };
        let extra = grants(&without(role, wanted));
        warnings.extend(
            extra.iter().map(|grant| format!("role {name} keeps the right to {}", role::text(&to_wire(grant)))),
        );
    }
    Ok(warnings.into_iter().map(|kept| format!("{kept}, which this file does not give")).collect())
}

fn change_grants(name: &Name, grant: Vec<Grant>, revoke: Vec<Grant>) -> Option<Change> {
    (!grant.is_empty() || !revoke.is_empty()).then(|| Change::ChangeRole { name: name.clone(), grant, revoke })
}

fn change_roles(name: &Name, add_roles: BTreeSet<Name>, remove_roles: BTreeSet<Name>) -> Option<Change> {
    (!add_roles.is_empty() || !remove_roles.is_empty()).then(|| Change::ChangeUser {
        name: name.clone(),
        add_roles,
        remove_roles,
        requests_per_second: None,
        bytes_per_second: None,
        default_durability: None,
    })
}

fn removals(file: &File, present: &Access, record: &mut Record<'_>) -> Vec<Change> {
    let mut changes = Vec::new();
    for name in &file.access.remove_users {
        record.forget(&format!("users.{name}"));
        if present.users.contains_key(name) {
            changes.push(Change::RemoveUser { name: name.clone() });
        }
    }
    for name in &file.access.remove_roles {
        record.forget(&format!("roles.{name}"));
        if present.roles.contains_key(name) {
            changes.push(Change::RemoveRole { name: name.clone() });
        }
    }
    changes
}

/// The servers would refuse the change too, but only after the steps before it. It assumes that the caller knows its password.
fn check_caller_remains(next: &Access, caller: &Credentials) -> anyhow::Result<()> {
    let login = caller.name().and_then(|name| {
        let password = next.users.get(name)?.password.as_ref()?;
        Some(Ok(Login { user: name.clone(), password_epoch: password.epoch }))
    });
    check(next, &Caller::Client(Credentials { login, ..caller.clone() }), Need::Admin).map(drop).map_err(|denied| {
        UsageError(format!("the file would lock you out; apply it as a user who is an admin afterwards: {denied}"))
            .into()
    })
}

fn union(role: &Role, added: &Role) -> Role {
    let mut role = role.clone();
    added.read.as_slice().iter().for_each(|range| role.read.add(range));
    added.write.as_slice().iter().for_each(|range| role.write.add(range));
    role
}

pub(super) fn without(role: &Role, removed: &Role) -> Role {
    let mut role = role.clone();
    removed.read.as_slice().iter().for_each(|range| role.read.remove(range));
    removed.write.as_slice().iter().for_each(|range| role.write.remove(range));
    role
}

pub(super) fn grants(role: &Role) -> Vec<Grant> {
    let read = role.read.as_slice().iter().map(|range| Grant { range: range.clone(), read: true, write: false });
    let write = role.write.as_slice().iter().map(|range| Grant { range: range.clone(), read: false, write: true });
    read.chain(write).collect()
}
