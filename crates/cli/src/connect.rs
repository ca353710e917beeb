//! Makes a client from the global flags and the environment.

pub mod expected;
pub mod password;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use understudy_client::{Client, Security};
use understudy_server::config::expand_home;
use understudy_types::keyword::parse_bool;
use understudy_types::variable;

use self::password::{Secret, Source};
use crate::args::{Global, SecurityArgs};
use crate::exit::UsageError;
use crate::output::print_note;

/// A command beside a node trusts the node's CA. It never uses the node's certificate, which is not a user's.
const NODE_CA: &str = "UNDERSTUDY_TLS_CA";

/// How a command connects. Flags override the environment, in which an empty variable counts as unset.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub ca: Option<PathBuf>,
    pub certificate: Option<(PathBuf, PathBuf)>,
    pub user: Option<String>,
    password: Option<Source>,
    has_token: bool,
    pub allows_cleartext: bool,
}

pub async fn client(global: &Global) -> anyhow::Result<Client> {
    let connection = Connection::of(global)?;
    let security = connection.with_user(connection.transport())?;
    client_with(global, security).await
}

pub async fn client_with(global: &Global, security: Security) -> anyhow::Result<Client> {
    let client = Client::connect_with(global.endpoints.clone(), global.options(), security).await?;
    expected::check_nodes(&client, global).await?;
    Ok(client)
}

impl Connection {
    pub fn of(global: &Global) -> Result<Self, UsageError> {
        Self::resolve(&global.security, |name| std::env::var_os(name))
    }

    fn resolve(flags: &SecurityArgs, environment: impl Fn(&str) -> Option<OsString>) -> Result<Self, UsageError> {
        let usage = |text: &str| Err(UsageError(text.to_owned()));
        let get = |name: &str| environment(name).filter(|value| !value.is_empty());
        let path = |flag: &Option<String>, name| flag.clone().map(OsString::from).or_else(|| get(name)).map(expanded);
        let ca = path(&flags.tls_ca, variable::CLIENT_CA).or_else(|| get(NODE_CA).map(expanded));
        // The key in the environment does not belong to a certificate on the command line.
        let key = if flags.tls_cert.is_some() {
            flags.tls_key.as_ref().map(expanded)
        } else {
            path(&flags.tls_key, variable::CLIENT_KEY)
        };
        let certificate = match (path(&flags.tls_cert, variable::CLIENT_CERT), key) {
            (None, Some(_)) => return usage("a key needs its certificate; give --tls-cert"),
            (cert, key) => cert.map(|cert| (cert.clone(), key.unwrap_or(cert))),
        };
        let user = flags.user.clone().or_else(|| Some(get(variable::USER)?.to_string_lossy().into_owned()));
        let user = user.map(|user| user_name(&user, "--user", "--password-file or UNDERSTUDY_PASSWORD")).transpose()?;
        if user.is_none() && flags.password_file.is_some() {
            return usage(
                "--password-file needs --user; for the password that a command sets, give --new-password-file",
            );
        }
        let password = flags.password_file.clone().map(Source::File);
        let password = password.or_else(|| get(variable::PASSWORD).map(|_| Source::Variable(variable::PASSWORD)));
        let password = password.or_else(|| get(variable::PASSWORD_FILE).map(expanded).map(Source::File));
        let password = password.filter(|_| user.is_some());
        let names_user = flags.user.is_some() || flags.tls_cert.is_some() || password.is_some();
        let has_token = get(variable::TOKEN).is_some() && !names_user;
        let allowed = get(variable::ALLOW_CLEARTEXT_PASSWORD).map(|word| word.to_str().and_then(parse_bool));
        let Some(allowed) = allowed.unwrap_or(Some(false)) else {
            return usage("UNDERSTUDY_ALLOW_CLEARTEXT_PASSWORD must be true or false");
        };
        Ok(Self {
            ca,
            certificate,
            user,
            password,
            has_token,
            allows_cleartext: allowed || flags.allow_cleartext_password,
        })
    }

    /// The TLS settings, without a password or a token.
    pub fn transport(&self) -> Security {
        let mut security = Security::new();
        if let Some(ca) = &self.ca {
            security = security.ca(ca);
        }
        if let Some((cert, key)) = &self.certificate {
            security = security.certificate(cert, key);
        }
        if self.allows_cleartext { security.allow_cleartext_password() } else { security }
    }

    pub fn with_user(&self, security: Security) -> anyhow::Result<Security> {
        if self.has_token {
            return Ok(security.token(Source::Variable(variable::TOKEN).read()?.as_str()));
        }
        let Some(user) = &self.user else { return Ok(security) };
        Ok(match self.password(user)? {
            Some(password) => security.password(user, password.as_str()),
            None => security.user(user),
        })
    }

    /// The user and the password, for a command that cannot do without them.
    pub fn login(&self) -> anyhow::Result<(&str, Secret)> {
        let missing = || UsageError("give --user, and a password by --password-file or UNDERSTUDY_PASSWORD".to_owned());
        let user = self.user.as_deref().ok_or_else(missing)?;
        Ok((user, self.password(user)?.ok_or_else(missing)?))
    }

    /// `None` if there is none, which a certificate or a host rule may make up for.
    fn password(&self, user: &str) -> anyhow::Result<Option<Secret>> {
        match &self.password {
            Some(source) => source.read().map(Some),
            None if std::io::stderr().is_terminal() => {
                Ok(Some(password::prompt(&format!("Password of {user}: "))?).filter(|typed| !typed.is_empty()))
            }
            None => Ok(None),
        }
    }
}

/// Refuses etcdctl's `NAME:PASSWORD`, which must reach neither a server nor a log. A colon within a name is written `%3A`.
pub fn user_name(given: &str, flag: &str, password_source: &str) -> Result<String, UsageError> {
    if given.contains(':') {
        return Err(UsageError(format!(
            "{flag} takes only a name; give the password with {password_source}, and a colon in a name as %3A"
        )));
    }
    Ok(given.replace("%3A", ":"))
}

pub fn expanded(path: impl AsRef<Path>) -> PathBuf {
    let mut warnings = Vec::new();
    let path = expand_home(path.as_ref(), &mut warnings);
    warnings.iter().for_each(|warning| print_note(format!("warning: {warning}")));
    path
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command_line::Cli;

    fn resolve(flags: &str, environment: &[(&str, &str)]) -> Result<Connection, UsageError> {
        let cli = Cli::try_parse_from(format!("understudy status {flags}").split_whitespace()).unwrap();
        let get = |name: &str| environment.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into());
        Connection::resolve(&cli.global.security, get)
    }

    #[test]
    fn beside_a_node_only_its_ca_is_used() {
        let node = [(NODE_CA, "ca"), ("UNDERSTUDY_TLS_CERT", "node.crt"), ("UNDERSTUDY_TLS_KEY", "node.key")];
        assert_eq!(resolve("", &node).unwrap(), Connection { ca: Some("ca".into()), ..Connection::default() });
        assert_eq!(resolve("", &[(NODE_CA, "ca"), (variable::CLIENT_CA, "own")]).unwrap().ca, Some("own".into()));
    }

    #[test]
    fn flags_override_the_environment() {
        let environment = [
            (variable::USER, "app"),
            (variable::PASSWORD_FILE, "file"),
            (variable::PASSWORD, ""),
            (variable::CLIENT_CERT, "cert"),
            (variable::CLIENT_KEY, "key"),
        ];
        assert_eq!(resolve("", &environment).unwrap().password, Some(Source::File("file".into())));
        let given = resolve("--user ann --password-file - --tls-cert both", &environment).unwrap();
        assert_eq!((given.user.as_deref(), given.password), (Some("ann"), Some(Source::File("-".into()))));
        assert_eq!(given.certificate, Some(("both".into(), "both".into())));
        let token = [(variable::TOKEN, "t"), (variable::USER, "app")];
        assert!(resolve("", &token).unwrap().has_token && !resolve("--user ann", &token).unwrap().has_token);
    }

    #[test]
    fn a_password_is_never_taken_for_a_part_of_the_name() {
        for (flags, setting) in [
            ("--user root:hidden", (variable::PASSWORD, "other")),
            ("--user root:hidden", (variable::PASSWORD_FILE, "file")),
            ("--user root:hidden", (variable::CLIENT_CERT, "cert")),
            ("--password-file file", (variable::USER, "root:hidden")),
        ] {
            let error = resolve(flags, &[setting]).unwrap_err().to_string();
            assert!(error.contains("only a name"), "{error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn a_name_with_an_escaped_colon_needs_no_password() {
        assert_eq!(resolve("--user system%3Anode%3Aa", &[]).unwrap().user.as_deref(), Some("system:node:a"));
    }

    #[test]
    fn mistakes_are_explained_without_the_secret() {
        for (flags, hint) in
            [("--user ann:hidden", "only a name"), ("--password-file f", "--user"), ("--tls-key k", "--tls-cert")]
        {
            let error = resolve(flags, &[]).unwrap_err().to_string();
            assert!(error.contains(hint) && !error.contains("hidden"), "{error}");
        }
        assert!(resolve("", &[(variable::ALLOW_CLEARTEXT_PASSWORD, "perhaps")]).is_err());
    }
}
