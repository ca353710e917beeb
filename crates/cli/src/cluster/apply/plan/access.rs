//! Plans the changes of roles, users and host rules, and tries them on a copy with the rules of the servers.

use std::collections::BTreeSet;

use anyhow::ensure;
use understudy_rules::access::{
    Access, BuiltIn, Caller, Change, Credentials, Grant, Login, Name, Need, RateLimits, Role, check, default_host_rules,
};

use super::{File, Found, Record, Step};
use crate::exit::UsageError;

/// The checks that need no passwords, so that they can run before a rollout.
pub fn check_access(file: &File, present: &Access) -> anyhow::Result<()> {
    ensure!(
        !present.enabled || file.access.enabled != Some(false),
        UsageError(
            "access control is on, and a file never turns it off; enable it, or use `access disable`".to_owned()
        )
    );

    for role in file.granted_roles() {
        let exists = BuiltIn::named(role.as_str()).is_some()
            || file.roles.contains_key(role)
            || present.roles.contains_key(role);
        ensure!(exists, UsageError(format!("there is no role {role}, neither in the file nor in the cluster")));
    }
    Ok(())
}

pub(super) fn plan(file: &File, found: &Found, record: &mut Record<'_>) -> anyhow::Result<Vec<Step>> {
    let present = &found.access;
    let mut changes = roles(file, present, record)?;
    let (granted, revoked) = users(file, found, record)?;
    changes.extend(granted);
    if let Some(rules) = &file.access.host_rules {
        let effective = if rules.is_empty() { default_host_rules() } else { rules };
        if effective != present.effective_host_rules() {
            changes.push(Change::SetHostRules { rules: rules.clone() });
        }
    }
    // The old host rules may admit a user by a role that it loses.
    changes.extend(revoked);
    changes.extend(removals(file, present, record));
    if file.access.enabled == Some(true) && !present.enabled {
        changes.push(Change::Enable(true));
    }

    let mut next = present.clone();
    for change in &changes {
        next =
            next.changed(change).map_err(|error| UsageError(format!("the file does not fit the cluster: {error}")))?;
        found.caller.as_ref().map_or(Ok(()), |caller| check_caller_remains(&next, caller))?;
    }

    let step = |change| {
        if let Change::SetHostRules { rules } = change {
            Step::HostRules { before: present.effective_host_rules().to_vec(), after: rules }
        } else {
            Step::Access(change)
        }
    };
    Ok(changes.into_iter().map(step).collect())
}

fn roles(file: &File, present: &Access, record: &mut Record<'_>) -> anyhow::Result<Vec<Change>> {
    let mut changes = Vec::new();
    for (name, wanted) in &file.roles {
        let table = format!("roles.{name}");
        let earlier: Role = record.get(&table)?.unwrap_or_default();
        if let Some(wanted) = wanted {
            record.set(&table, &union(&earlier, wanted), wanted)?;
        }

        let Some(role) = present.roles.get(name) else {
            changes
                .push(Change::AddRole { name: name.clone(), grants: wanted.as_ref().map(grants).unwrap_or_default() });
            continue;
        };
        let Some(wanted) = wanted else { continue };
        let next = union(&without(role, &earlier), wanted);
        if next != *role {
            let grant = grants(&without(&next, role));
            let revoke = grants(&without(role, &next));
            changes.push(Change::ChangeRole { name: name.clone(), grant, revoke });
        }
    }
    Ok(changes)
}

/// Returns the changes that give something, and those that revoke roles.
fn users(file: &File, found: &Found, record: &mut Record<'_>) -> anyhow::Result<(Vec<Change>, Vec<Change>)> {
    let mut granted = Vec::new();
    let mut revoked = Vec::new();
    for (name, wanted) in &file.users {
        let table = format!("users.{name}");
        let earlier: BTreeSet<Name> = record.get(&table)?.unwrap_or_default();
        if let Some(roles) = &wanted.roles {
            record.set(&table, &(&earlier | roles), roles)?;
        }

        let password = wanted.password.clone();
        let Some(user) = found.access.users.get(name) else {
            let roles = wanted.roles.clone().unwrap_or_default();
            granted.push(Change::AddUser { name: name.clone(), password, roles, limits: RateLimits::default() });
            continue;
        };
        if password.is_some() && !found.right_passwords.contains(name) {
            granted.push(Change::SetPassword { name: name.clone(), password });
        }

        let Some(roles) = &wanted.roles else { continue };
        let dropped = &earlier - roles;
        granted.extend(change_roles(name, roles - &user.roles, BTreeSet::new()));
        revoked.extend(change_roles(name, BTreeSet::new(), &dropped & &user.roles));
    }
    Ok((granted, revoked))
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
        record.forget(format!("users.{name}"));
        if present.users.contains_key(name) {
            changes.push(Change::RemoveUser { name: name.clone() });
        }
    }
    for name in &file.access.remove_roles {
        record.forget(format!("roles.{name}"));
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

fn without(role: &Role, removed: &Role) -> Role {
    let mut role = role.clone();
    removed.read.as_slice().iter().for_each(|range| role.read.remove(range));
    removed.write.as_slice().iter().for_each(|range| role.write.remove(range));
    role
}

fn grants(role: &Role) -> Vec<Grant> {
    let read = role.read.as_slice().iter().map(|range| Grant { range: range.clone(), read: true, write: false });
    let write = role.write.as_slice().iter().map(|range| Grant { range: range.clone(), read: false, write: true });
    read.chain(write).collect()
}
