//! The users of a cluster that is created with an admin. They are part of its first command, so it is never open (INV-ACCESS).

use super::{Access, BuiltIn, Name, Password, Secret, User};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialAdmin {
    pub name: Name,
    /// A hash. Without it, a new user needs a certificate, and a restored one keeps its password.
    pub password: Option<Secret>,
}

impl Access {
    /// These users, which are restored or unused, with `admin` and with access control on. Without an admin, nothing changes.
    #[must_use]
    pub fn with_admin(mut self, admin: Option<&InitialAdmin>) -> Self {
        let Some(InitialAdmin { name, password }) = admin else { return self };
        self.strict |= self.is_unused();
        self.enabled = true;
        self.revision += 1;

        let user = self.users.entry(name.clone()).or_insert_with(|| User { id: self.revision, ..User::default() });
        user.roles.extend(BuiltIn::Admin.as_str().parse::<Name>());
        if let Some(hash) = password {
            user.password = Some(Password { hash: hash.clone(), epoch: self.revision });
        }
        self
    }
}
