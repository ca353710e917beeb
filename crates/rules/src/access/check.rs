//! The one decision whether a caller may do something (INV-ACCESS).

use std::fmt;
use std::net::IpAddr;

use super::ranges::{cover, quoted};
use super::{Access, BuiltIn, Method, Name, Password, Range, Ranges, Role, User};

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// This server or another member, for example for a scheduled backup. It may do everything.
    Server,
    Client(Credentials),
}

/// What a front has verified about a request. Whether that is enough depends on the users and rules of the moment, so an open
/// stream can be checked again with the same credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    pub address: IpAddr,
    pub is_tls: bool,
    /// `None` if the request has no token.
    pub login: Option<Result<Login, TokenProblem>>,
    /// The user that a valid client certificate names.
    pub certified: Option<Name>,
    /// A name without a proof, for the method `trust`.
    pub claimed: Option<Name>,
}

/// A user who has known a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub user: Name,
    /// See [`Password::epoch`].
    pub password_epoch: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenProblem {
    #[error("the token has expired")]
    Expired,
    #[error("the token is not one of this cluster")]
    Invalid,
    #[error("the user or password of the token has changed")]
    Revoked,
}

/// What a call needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any user, to find the primary and its timeline. Subscribers and backups do that, too.
    Discovery,
    /// Any user.
    User,
    Keys(&'a [KeyUse<'a>]),
    /// To write any key at all: for leases and prepared transactions, which take space.
    Writer,
    Monitor,
    /// To list backups: `monitor` or `replication`.
    Catalog,
    /// To copy the WAL or all data.
    Replication,
    Admin,
}

/// Whom `all` includes in a walk over the host rules.
#[derive(Clone, Copy, PartialEq, Eq)]
enum All {
    /// For calls that copy the WAL or backups.
    Nobody,
    ExceptReplication,
    Everybody,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyUse<'a> {
    /// Also a precondition, whose outcome tells about the value.
    Read(&'a [u8]),
    Write(&'a [u8]),
    /// All keys of the range must be granted, whether they exist or not.
    Scan {
        start: &'a [u8],
        end: Option<&'a [u8]>,
    },
    /// Like `Scan`, for deleting the keys.
    Clear {
        start: &'a [u8],
        end: Option<&'a [u8]>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenial {
    Anonymous,
    Token(TokenProblem),
    UnknownUser(Name),
    NoHostRule {
        user: Name,
        address: IpAddr,
        is_tls: bool,
        copies_data: bool,
    },
    Unproved {
        user: Name,
        address: IpAddr,
        method: Method,
    },
    Role {
        user: Name,
        roles: &'static str,
    },
    /// `what` is for example `read the key "a"`.
    Keys {
        user: Name,
        what: String,
    },
}

impl fmt::Display for AccessDenial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.advice() {
            Some(advice) => write!(f, "{}; {advice}", self.without_advice()),
            None => f.write_str(&self.without_advice()),
        }
    }
}

impl AccessDenial {
    pub fn without_advice(&self) -> String {
        match self {
            Self::Anonymous => "the cluster needs a user".to_owned(),
            Self::Token(problem) => problem.to_string(),
            Self::UnknownUser(name) => format!("the certificate names {name}, who is not a user of this cluster"),
            Self::NoHostRule { user, address, is_tls, copies_data } => {
                let tls = if *is_tls { "with TLS" } else { "without TLS" };
                let purpose = if *copies_data { " to copy WAL or backups" } else { "" };
                format!("no host rule admits {user} from {address} {tls}{purpose}")
            }
            Self::Unproved { user, address, method } => {
                let proof = match method {
                    Method::Cert => "a client certificate",
                    Method::Password => "a password",
                    Method::CertOrPassword | Method::Trust | Method::Reject => "a password or a client certificate",
                };
                format!("a host rule demands {proof} for {user} from {address}")
            }
            Self::Role { user, roles } => format!("user {user} lacks the role {roles}"),
            Self::Keys { user, what } => format!("user {user} may not {what}"),
        }
    }

    pub fn advice(&self) -> Option<&'static str> {
        match self {
            Self::Anonymous => Some("log in with a password, or give a client certificate"),
            Self::Token(_) => Some("log in again"),
            Self::UnknownUser(_) => Some("an admin can add the user"),
            Self::NoHostRule { .. } => Some("an admin can change that with `understudy access set-hosts`"),
            Self::Unproved { .. } => None,
            Self::Role { .. } => Some("an admin can grant it"),
            Self::Keys { .. } => Some("an admin can grant that to one of the user's roles"),
        }
    }

    /// Whether the caller is unknown, as opposed to known and not allowed.
    pub fn is_unauthenticated(&self) -> bool {
        matches!(self, Self::Anonymous | Self::Token(_) | Self::UnknownUser(_) | Self::Unproved { .. })
    }
}

/// Whether `caller` may do what has this `need`. Returns the user that it was allowed to; `None` if no user was necessary.
pub fn check<'a>(
    access: &'a Access,
    caller: &Caller,
    need: Need<'_>,
) -> Result<Option<(&'a Name, &'a User)>, AccessDenial> {
    let (true, Caller::Client(credentials)) = (access.enabled, caller) else { return Ok(None) };
    let (name, user, _) = credentials.authenticate(access, need == Need::Replication)?;
    // INV-RIGHTS. Both walks must admit the call, so that a wide rule still does not let this role read all keys.
    let is_ordinary = !matches!(need, Need::Discovery | Need::Catalog | Need::Replication);
    if is_ordinary && user.has(BuiltIn::Replication) {
        credentials.prove(access, All::Everybody)?;
    }

    let any_of = |wanted: &[BuiltIn], roles: &'static str| {
        let has = user.has(BuiltIn::Admin) || wanted.iter().any(|role| user.has(*role));
        has.then_some(()).ok_or_else(|| AccessDenial::Role { user: name.clone(), roles })
    };
    match need {
        Need::Discovery | Need::User => {}
        Need::Keys(uses) => check_keys(access, name, user, uses)?,
        Need::Writer => {
            let mut roles = user.roles.iter().filter_map(|role| access.roles.get(role));
            if roles.all(|role| role.write.as_slice().is_empty()) {
                any_of(&[BuiltIn::ReadWrite], "readwrite, or another one that may write")?;
            }
        }
        Need::Monitor => any_of(&[BuiltIn::Monitor], "monitor")?,
        Need::Catalog => any_of(&[BuiltIn::Monitor, BuiltIn::Replication], "monitor or replication")?,
        Need::Replication => any_of(&[BuiltIn::Replication], "replication")?,
        Need::Admin => any_of(&[], "admin")?,
    }
    Ok(Some((name, user)))
}

/// Whether the host rules let this name try a password. Returns the password to compare with; `None` if there is no such user or
/// no password, which the caller must not be able to tell from a wrong password.
pub fn check_login<'a>(
    access: &'a Access,
    name: &Name,
    from: &Credentials,
) -> Result<Option<&'a Password>, AccessDenial> {
    let user = access.users.get(name);
    if access.enabled {
        let nobody = User::default();
        let method_if = |all| from.method(access, name, user.unwrap_or(&nobody), all);
        let method = method_if(All::ExceptReplication)?;
        // Some calls go by another rule.
        let takes_password = |all| matches!(method_if(all), Ok(Method::Password | Method::CertOrPassword));
        let is_useful = takes_password(All::Nobody) || takes_password(All::Everybody);
        if method == Method::Cert && !is_useful {
            return Err(AccessDenial::Unproved { user: name.clone(), address: from.address, method });
        }
    }
    Ok(user.and_then(|user| user.password.as_ref()))
}

impl Credentials {
    /// A request that has proved nothing.
    pub fn anonymous(address: IpAddr, is_tls: bool) -> Self {
        Self { address: address.to_canonical(), is_tls, login: None, certified: None, claimed: None }
    }

    /// Who the request says that it is from.
    pub fn name(&self) -> Option<&Name> {
        let logged_in = self.login.as_ref().and_then(|login| login.as_ref().ok()).map(|login| &login.user);
        logged_in.or(self.claimed.as_ref()).or(self.certified.as_ref())
    }

    /// The user, and the method that proved it. It goes by the host rules even while access control is off.
    pub fn authenticate<'a>(
        &self,
        access: &'a Access,
        copies_data: bool,
    ) -> Result<(&'a Name, &'a User, Method), AccessDenial> {
        self.prove(access, if copies_data { All::Nobody } else { All::ExceptReplication })
    }

    fn prove<'a>(&self, access: &'a Access, all: All) -> Result<(&'a Name, &'a User, Method), AccessDenial> {
        let login = self.login.as_ref().map(|login| login.as_ref().map_err(|problem| AccessDenial::Token(*problem)));
        let login = login.transpose()?;
        let given = self.name().ok_or(AccessDenial::Anonymous)?;
        let found = access.users.get_key_value(given);
        let epoch = found.and_then(|(_, user)| user.password.as_ref()).map(|password| password.epoch);
        if login.is_some_and(|login| Some(login.password_epoch) != epoch) {
            return Err(AccessDenial::Token(TokenProblem::Revoked));
        }
        let is_certified = self.certified.as_ref() == Some(given);
        let proved = found.ok_or_else(|| AccessDenial::UnknownUser(given.clone())).and_then(|(name, user)| {
            let method = match self.method(access, name, user, all)? {
                Method::Password | Method::CertOrPassword if login.is_some() => Method::Password,
                Method::Cert | Method::CertOrPassword if is_certified => Method::Cert,
                Method::Trust => Method::Trust,
                method @ (Method::Password | Method::Cert | Method::CertOrPassword | Method::Reject) => {
                    return Err(AccessDenial::Unproved { user: name.clone(), address: self.address, method });
                }
            };
            Ok((name, user, method))
        });
        // Whoever has proved nothing does not learn which users exist.
        proved.map_err(|denied| if login.is_some() || is_certified { denied } else { AccessDenial::Anonymous })
    }

    /// The method of the first host rule that matches.
    fn method(&self, access: &Access, name: &Name, user: &User, all: All) -> Result<Method, AccessDenial> {
        let Self { address, is_tls, .. } = *self;
        let is_in_all = match all {
            All::Nobody => false,
            All::ExceptReplication => !user.has(BuiltIn::Replication),
            All::Everybody => true,
        };
        let mut rules = access.effective_host_rules().iter();
        let method = rules.find(|rule| rule.matches(name, user, address, is_tls, is_in_all)).map(|rule| rule.method);
        method.filter(|method| *method != Method::Reject).ok_or_else(|| AccessDenial::NoHostRule {
            user: name.clone(),
            address,
            is_tls,
            copies_data: all == All::Nobody,
        })
    }
}

fn check_keys(access: &Access, name: &Name, user: &User, uses: &[KeyUse<'_>]) -> Result<(), AccessDenial> {
    let built_in = || user.roles.iter().filter_map(|role| BuiltIn::named(role.as_str()));
    let (reads_all, writes_all) = (built_in().any(BuiltIn::reads_all_keys), built_in().any(BuiltIn::writes_all_keys));
    let roles: Vec<&Role> = user.roles.iter().filter_map(|role| access.roles.get(role)).collect();
    let readable = || roles.iter().map(|role| &role.read);
    let has = |set: &Ranges, key| set.around(key).is_some();
    for key_use in uses {
        let what = match *key_use {
            KeyUse::Read(key) if !reads_all && !readable().any(|set| has(set, key)) => {
                format!("read the key {}", quoted(key))
            }
            KeyUse::Write(key) if !writes_all && !roles.iter().any(|role| has(&role.write, key)) => {
                format!("write the key {}", quoted(key))
            }
            KeyUse::Scan { start, end } if !reads_all && !cover(readable(), start, end) => {
                format!("read {}", Range { start: start.to_vec(), end: end.map(<[u8]>::to_vec) })
            }
            KeyUse::Clear { start, end } if !writes_all && !cover(roles.iter().map(|role| &role.write), start, end) => {
                format!("write {}", Range { start: start.to_vec(), end: end.map(<[u8]>::to_vec) })
            }
            KeyUse::Read(_) | KeyUse::Write(_) | KeyUse::Scan { .. } | KeyUse::Clear { .. } => continue,
        };
        return Err(AccessDenial::Keys { user: name.clone(), what });
    }
    Ok(())
}

/// For the audit log and the log of decisions. The name is the one that was given, proved or not.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server => f.write_str("the server"),
            Self::Client(from) => write!(f, "{} at {}", from.name().map_or("nobody", Name::as_str), from.address),
        }
    }
}
