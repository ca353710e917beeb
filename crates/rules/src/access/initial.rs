//! The users of a cluster that is created with an admin. They are part of its first command, so it is never open (INV-ACCESS).

use super::{Access, BuiltIn, Name, Password, Secret, User};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialAdmin {
    pub name: Name,
    /// A hash. Without it, a new user needs a certificate, and a restored one keeps its password.
    pub password: Option<Secret>,
    /// Follows from the password, so that all servers that admit [only](Access::only) this admin accept each other's tokens.
    pub token_key: Option<Secret>,
}

impl Access {
    /// Admits nobody but `admin`. These users are never stored, and no stored ones have their revision.
    pub fn only(admin: Option<&InitialAdmin>) -> Self {
        let token_key = admin.and_then(|admin| admin.token_key.clone());
        Self { revision: u64::MAX, enabled: true, token_key, ..Self::default().with_admin(admin) }
    }

    /// Whether `admin` stays out of these restored users. The setting may be older than the removal of its user, so it brings the
    /// name back only if no other admin could.
    pub fn keeps_removed(&self, admin: &InitialAdmin) -> bool {
        self.removed_users.contains(&admin.name) && self.users.values().any(|user| user.has(BuiltIn::Admin))
    }

    /// These users, which are restored or unused, with `admin` and with access control on. Without an admin, nothing changes.
    #[must_use]
    pub fn with_admin(mut self, admin: Option<&InitialAdmin>) -> Self {
        let Some(admin @ InitialAdmin { name, password, .. }) = admin else { return self };
        self.strict |= self.is_unused();
        self.enabled = true;
        self.revision += 1;
        if self.keeps_removed(admin) {
            return self;
        }

        self.removed_users.retain(|removed| removed != name);
        let user = self.users.entry(name.clone()).or_insert_with(|| User { id: self.revision, ..User::default() });
        user.roles.extend(BuiltIn::Admin.as_str().parse::<Name>());
        if let Some(hash) = password {
            user.password = Some(Password { hash: hash.clone(), epoch: self.revision });
        }
        self
    }
}
