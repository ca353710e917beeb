//! Host rules, as in PostgreSQL's `pg_hba.conf` without its column for the database:
//!
//! ```text
//! # TYPE    WHO           ADDRESS       METHOD
//! hostssl   +admin        10.1.0.0/16   cert
//! hostssl   replication   10.2.0.7      password
//! hostssl   all           all           cert-password
//! ```
//!
//! The first rule that matches decides how the user must be proved. `all` matches neither users with the role `replication` nor
//! calls that copy the WAL or backups, so that a wide rule does not give the whole database away by accident. The
//! ordinary calls of such a user must also satisfy the first rule that matches if `all` includes the user.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::LazyLock;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use understudy_types::limits::HOST_RULES_MAX;
use understudy_types::text::{one_line, shown};

use super::{BuiltIn, Name, User};

/// It is stored as its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostRule {
    /// `None` matches connections with and without TLS.
    tls: Option<bool>,
    who: Vec<Who>,
    /// `None` matches every address.
    network: Option<IpNet>,
    pub method: Method,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Who {
    All,
    User(Name),
    Role(Name),
}

/// How a user must be proved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Password,
    Cert,
    /// A client certificate or a password is enough.
    CertOrPassword,
    /// The name is enough.
    Trust,
    Reject,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of the host rules: {problem}")]
pub struct HostRuleError {
    pub line: usize,
    pub problem: String,
}

const TYPES: [(&str, Option<bool>); 3] = [("host", None), ("hostssl", Some(true)), ("hostnossl", Some(false))];

/// Everybody may connect with TLS, and from this machine also without it.
pub fn default_host_rules() -> &'static [HostRule] {
    static RULES: LazyLock<Vec<HostRule>> = LazyLock::new(|| {
        let text = "hostssl all,+admin,+replication all cert-password\n\
                    host all,+admin,+replication 127.0.0.0/8 password\n\
                    host all,+admin,+replication ::1/128 password";
        parse_host_rules(text).expect("the default rules are well-formed")
    });
    &RULES
}

/// One rule a line. `#` begins a comment.
pub fn parse_host_rules(text: &str) -> Result<Vec<HostRule>, HostRuleError> {
    let text = text.replace("\r\n", "\n");
    let mut rules = Vec::new();
    for (text, line) in text.split(['\n', '\r']).zip(1..) {
        let text = text.split_once('#').map_or(text, |(rule, _)| rule).trim();
        if text.is_empty() {
            continue;
        }
        if rules.len() == HOST_RULES_MAX {
            let problem = format!("there are more than {HOST_RULES_MAX} rules; use roles and address ranges");
            return Err(HostRuleError { line, problem });
        }
        rules.push(text.parse().map_err(|problem| HostRuleError { line, problem })?);
    }
    Ok(rules)
}

impl HostRule {
    pub(super) fn names(&self) -> impl Iterator<Item = &Name> {
        self.who.iter().filter_map(|who| match who {
            Who::All => None,
            Who::User(name) | Who::Role(name) => Some(name),
        })
    }

    /// `is_in_all`: the word `all` includes this caller.
    pub(super) fn matches(&self, name: &Name, user: &User, address: IpAddr, is_tls: bool, is_in_all: bool) -> bool {
        let is_meant = |who: &Who| match who {
            Who::All => is_in_all,
            Who::User(meant) => meant == name,
            Who::Role(role) => user.roles.contains(role),
        };
        self.tls.is_none_or(|tls| tls == is_tls)
            && self.network.is_none_or(|network| network.contains(&address.to_canonical()))
            && self.who.iter().any(is_meant)
    }
}

impl FromStr for HostRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "a rule is TYPE WHO ADDRESS METHOD, for example: hostssl +admin 10.0.0.0/8 cert";
        let joined = text.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let (kind, who, address, method) = match joined.split_whitespace().collect::<Vec<_>>()[..] {
            [kind, who, address, method] => (kind, who, address, method),
            [_, _, _, _, _, ..] => {
                return Err(format!("unlike pg_hba.conf, there is no database and no option; {FORM}"));
            }
            _ => return Err(format!("a column is missing; {FORM}")),
        };
        let tls = TYPES.into_iter().find(|(word, _)| word.eq_ignore_ascii_case(kind));
        let (_, tls) = tls.ok_or_else(|| format!("{} is not a type; use host, hostssl or hostnossl", quoted(kind)))?;
        let method: Method = method.parse()?;
        if (tls, method) == (Some(false), Method::Cert) {
            return Err("the method cert needs TLS; use the type hostssl".to_owned());
        }
        let who = who.split(',').map(str::parse).collect::<Result<_, _>>()?;
        Ok(Self { tls, who, network: parse_network(address)?, method })
    }
}

fn quoted(word: &str) -> String {
    format!("\"{}\"", one_line(&shown(word)))
}

fn parse_network(text: &str) -> Result<Option<IpNet>, String> {
    if text.eq_ignore_ascii_case("all") {
        return Ok(None);
    }
    let network = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    let network = network.ok_or_else(|| {
        format!("{} is not an address; use all, an IP address, or a range such as 10.0.0.0/8", quoted(text))
    })?;
    // Callers are compared by their IPv4 address, even on an IPv6 socket.
    let mapped = match (network.addr().to_canonical(), network) {
        (IpAddr::V4(address), IpNet::V6(_)) => {
            network.prefix_len().checked_sub(96).and_then(|bits| Ipv4Net::new(address, bits).ok())
        }
        (_, IpNet::V4(_) | IpNet::V6(_)) => None,
    };
    Ok(Some(mapped.map_or(network, IpNet::V4).trunc()))
}

impl FromStr for Who {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = |text: &str| text.parse::<Name>().map_err(|error| error.to_string());
        match text.strip_prefix('+') {
            Some(role) => name(role).map(Self::Role),
            None if text.eq_ignore_ascii_case("all") => Ok(Self::All),
            // PostgreSQL's keyword.
            None if text.eq_ignore_ascii_case("replication") => name(BuiltIn::Replication.as_str()).map(Self::Role),
            None => name(text).map(Self::User),
        }
    }
}

impl Method {
    const ALL: [Self; 5] = [Self::Password, Self::Cert, Self::CertOrPassword, Self::Trust, Self::Reject];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Password => "password",
            Self::Cert => "cert",
            Self::CertOrPassword => "cert-password",
            Self::Trust => "trust",
            Self::Reject => "reject",
        }
    }
}

impl FromStr for Method {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|method| method.as_str().eq_ignore_ascii_case(text)).ok_or_else(|| {
            format!("{} is not a method; use password, cert, cert-password, trust or reject", quoted(text))
        })
    }
}

impl fmt::Display for HostRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = TYPES.into_iter().find(|(_, tls)| *tls == self.tls).map_or("host", |(word, _)| word);
        let who = self.who.iter().map(|who| match who {
            Who::All => "all".to_owned(),
            Who::User(name) => name.to_string(),
            Who::Role(name) => format!("+{name}"),
        });
        let address = self.network.map_or_else(|| "all".to_owned(), |network| network.to_string());
        write!(f, "{kind} {} {address} {}", who.collect::<Vec<_>>().join(","), self.method.as_str())
    }
}

impl TryFrom<String> for HostRule {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<HostRule> for String {
    fn from(rule: HostRule) -> Self {
        rule.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn canonical(text: &str) -> Vec<String> {
        parse_host_rules(text).unwrap().iter().map(HostRule::to_string).collect()
    }

    #[test]
    fn rules_are_read_as_people_write_them() {
        let text = "# TYPE WHO\r\n\r\nHOSTSSL\tann, +ops  10.1.2.3/16 Cert # office\rhost replication ::1 trust\n\
                    hostnossl ALL ::ffff:10.0.0.0/104 reject";
        let expected =
            ["hostssl ann,+ops 10.1.0.0/16 cert", "host +replication ::1/128 trust", "hostnossl all 10.0.0.0/8 reject"];
        assert_eq!(canonical(text), expected);
    }

    #[test]
    fn an_error_names_its_line_and_the_remedy() {
        for (rule, remedy) in [
            ("host all all 10.0.0.0/8 md5", "no database"),
            ("host all password", "missing"),
            ("local all all trust", "hostssl"),
            ("host all db.example.com trust", "10.0.0.0/8"),
            ("host all 10.0.0.0/33 trust", "10.0.0.0/8"),
            ("host all all scram-sha-256", "use password"),
            ("hostnossl all all cert", "needs TLS"),
            ("host \x1b[2J all cert", "\\x1b[2J"),
        ] {
            let error = parse_host_rules(&format!("\r\n{rule}")).unwrap_err().to_string();
            assert!(error.starts_with("line 2 ") && error.contains(remedy), "{rule}: {error}");
        }
        assert_eq!(
            parse_host_rules(&"host all all trust\n".repeat(HOST_RULES_MAX + 1)).unwrap_err().line,
            HOST_RULES_MAX + 1
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(25), ..ProptestConfig::default() })]

        /// Raft stores a rule as its text, so every accepted rule must survive that.
        #[test]
        fn what_is_accepted_reads_back_the_same(
            text in "(host|hostssl|hostnossl|.{0,3})[ \t]{1,2}(all|replication|[+]?[a-cA@.]{1,3}|.{0,2})(, ?[+]?(all|[a-c]{1,2}))? \
                     (all|[0-9]{1,2}(\\.[0-9]{1,2}){3}|::(ffff:)?[0-9a-f]{1,4}:1|.{0,4})(/[0-9]{1,3})? (cert|trust|password|.{0,2})",
        ) {
            match parse_host_rules(&text) {
                Ok(rules) => for rule in rules {
                    prop_assert_eq!(rule.to_string().parse(), Ok(rule));
                },
                Err(error) => prop_assert_eq!(one_line(&error.to_string()), error.to_string()),
            }
        }
    }
}
