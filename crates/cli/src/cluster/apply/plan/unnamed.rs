//! Finds the access that a cluster gives although the file does not name it.
//!
//! Anybody can add users, rights and host rules to an open cluster, and can also write the record of what files have set. So only
//! the file itself counts when it turns access control on.

use understudy_rules::access::{Access, Method};

use super::access::{grants, without};
use super::{File, to_wire};
use crate::security::access::role;

/// Lists that access for a message; `None` if there is none. An empty table accepts a user or a role as it is.
pub fn unnamed_access(file: &File, access: &Access) -> Option<String> {
    let mut found = Vec::new();
    for (name, user) in &access.users {
        let Some(wanted) = file.users.get(name) else {
            found.push(format!("user {name}"));
            continue;
        };
        if wanted.roles.is_none() && wanted.password.is_none() {
            continue;
        }
        let roles = wanted.roles.clone().unwrap_or_default();
        found.extend(user.roles.difference(&roles).map(|role| format!("the role {role} of user {name}")));
        if user.password.is_some() && wanted.password.is_none() {
            found.push(format!("the password of user {name}"));
        }
    }

    for (name, role) in &access.roles {
        let Some(Some(wanted)) = file.roles.get(name) else { continue };
        for grant in grants(&without(role, wanted)) {
            found.push(format!("the right of role {name} to {}", role::text(&to_wire(&grant))));
        }
    }

    let named_rules = file.access.host_rules.as_deref().unwrap_or_default();
    let trusting = access.host_rules.iter().filter(|rule| rule.method == Method::Trust && !named_rules.contains(rule));
    found.extend(trusting.map(|rule| format!("the host rule \"{rule}\"")));
    (!found.is_empty()).then(|| found.join(", "))
}
