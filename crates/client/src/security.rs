//! How a client protects its connections, and who it is.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use understudy_net::tls::{ClientTls, TlsFiles};
use understudy_types::keyword::strip_prefix;
use zeroize::Zeroizing;

use crate::error::ClientError;

/// A longer file is no password file, and a device may have no end.
const PASSWORD_FILE_BYTES_MAX: u64 = 64 << 10;

/// TLS and credentials for [`crate::Client::connect_with`]. The default is neither.
///
/// ```
/// use understudy_client::Security;
///
/// let by_password = Security::new().ca("certs/ca.crt").password("shop", "a long password");
/// let by_certificate = Security::new().ca("certs/ca.crt").certificate("certs/shop.crt", "certs/shop.key");
/// ```
///
/// Of [`Security::password`], [`Security::password_file`], [`Security::token`] and [`Security::user`], the last call counts.
#[derive(Clone, Default)]
pub struct Security {
    is_tls: bool,
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    pub(crate) identity: Option<Identity>,
    pub(crate) allows_cleartext: bool,
}

#[derive(Clone)]
pub(crate) enum Identity {
    Password { user: String, password: Zeroizing<String>, file: Option<PathBuf> },
    Token(Zeroizing<String>),
    Claimed(String),
}

impl Security {
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses TLS, and trusts the CAs of the operating system unless [`Security::ca`] is given. An endpoint that begins with
    /// `https://` has the same effect.
    #[must_use]
    pub fn tls(self) -> Self {
        Self { is_tls: true, ..self }
    }

    /// Uses TLS, and trusts only the CAs in this PEM file.
    #[must_use]
    pub fn ca(self, file: impl Into<PathBuf>) -> Self {
        Self { ca: Some(file.into()), ..self.tls() }
    }

    /// Uses TLS with a client certificate, whose common name is the user. Both files are PEM.
    #[must_use]
    pub fn certificate(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { certificate: Some((cert.into(), key.into())), ..self.tls() }
    }

    /// The client logs in with this password, and renews its token automatically.
    #[must_use]
    pub fn password(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        let (user, password) = (user.into(), Zeroizing::new(password.into()));
        Self { identity: Some(Identity::Password { user, password, file: None }), ..self }
    }

    /// Like [`Security::password`], with the password in a file of UTF-8. The client reads the file again when a node refuses the
    /// password, so it follows a change. A pipe is read only once.
    #[must_use]
    pub fn password_file(self, user: impl Into<String>, file: impl Into<PathBuf>) -> Self {
        let identity =
            Identity::Password { user: user.into(), password: Zeroizing::default(), file: Some(file.into()) };
        Self { identity: Some(identity), ..self }
    }

    /// A token from [`crate::Client::login`] or `understudy login`. The client cannot renew it.
    #[must_use]
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { identity: Some(Identity::Token(Zeroizing::new(token.into()))), ..self }
    }

    /// Names the user without a proof, which is enough where a host rule has the method `trust`.
    #[must_use]
    pub fn user(self, user: impl Into<String>) -> Self {
        Self { identity: Some(Identity::Claimed(user.into())), ..self }
    }

    /// Also sends passwords and tokens without TLS to addresses other than loopback. Whoever can read that traffic can use them.
    #[must_use]
    pub fn allow_cleartext_password(self) -> Self {
        Self { allows_cleartext: true, ..self }
    }

    /// Removes `https://` from the endpoints, and uses TLS if there was one.
    pub(crate) fn take_schemes(mut self, endpoints: &mut [String]) -> Result<Self, ClientError> {
        for endpoint in &mut *endpoints {
            if let Some(rest) = strip_prefix(endpoint.trim(), "https://") {
                (*endpoint, self.is_tls) = (rest.to_owned(), true);
            }
        }
        match self.is_tls && endpoints.iter().any(|endpoint| strip_prefix(endpoint.trim(), "http://").is_some()) {
            true => {
                Err(ClientError::invalid("an endpoint begins with http://, but TLS is asked for; leave out http://"))
            }
            false => Ok(self),
        }
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Reads the password file, and with TLS the files of the CA, the certificate and the key.
    pub(crate) fn read_files(&mut self) -> Result<Option<ClientTls>, ClientError> {
        if let Some(Identity::Password { password, file: Some(file), .. }) = &mut self.identity {
            *password = read_password(file)?;
        }
        if !self.is_tls {
            return Ok(None);
        }

        let (cert, key) = self.certificate.clone().unzip();
        ClientTls::load(TlsFiles { cert, key, ca: self.ca.clone(), crl: None }).map(Some).map_err(ClientError::invalid)
    }
}

/// Reads a file as [`Security::password_file`] does. Blanks belong to the password, but a byte order mark and line ends do not.
pub fn read_password(file: &Path) -> Result<Zeroizing<String>, ClientError> {
    let mut bytes = Zeroizing::new(Vec::new());
    let read = File::open(file).and_then(|opened| opened.take(PASSWORD_FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| ClientError::invalid(format!("cannot read the password file {}: {error}", file.display())))?;

    // UTF-16 without a byte order mark is valid UTF-8, with zeros.
    let Some(text) = str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0')) else {
        return Err(ClientError::invalid(format!(
            "the password file {} is not UTF-8; save it as UTF-8",
            file.display()
        )));
    };
    Ok(Zeroizing::new(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned()))
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let identity = self.identity.as_ref().map(|identity| match identity {
            Identity::Password { user, .. } => format!("{user} with a password"),
            Identity::Token(_) => "a token".to_owned(),
            Identity::Claimed(user) => user.clone(),
        });
        f.debug_struct("Security")
            .field("tls", &self.is_tls)
            .field("ca", &self.ca)
            .field("certificate", &self.certificate)
            .field("identity", &identity)
            .field("allow_cleartext_password", &self.allows_cleartext)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_secret() {
        let text = format!("{:?} {:?}", Security::new().password("app", "hidden"), Security::new().token("hidden"));
        assert!(text.contains("app") && !text.contains("hidden"), "{text}");
    }

    #[test]
    fn a_password_file_is_read_as_editors_save_it_or_names_its_encoding() {
        let read = |bytes: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), bytes).unwrap();
            read_password(file.path())
        };

        for saved in [&b" a secret"[..], b" a secret\n", b"\xef\xbb\xbf a secret\r\n"] {
            assert_eq!(read(saved).unwrap().as_str(), " a secret");
        }
        for saved in [&b"\xff\xfea\0"[..], b"a\0", b"Schl\xfcssel"] {
            assert!(read(saved).unwrap_err().to_string().ends_with("save it as UTF-8"));
        }
    }

    #[test]
    fn one_https_endpoint_means_tls_for_all() {
        let mut endpoints = ["a:1".to_owned(), " HTTPS://b:1".to_owned()];
        assert!(Security::new().take_schemes(&mut endpoints).unwrap().is_tls());
        assert_eq!(endpoints, ["a:1", "b:1"]);
        assert!(!Security::new().take_schemes(&mut ["http://a:1".to_owned()]).unwrap().is_tls());
        assert!(Security::new().tls().take_schemes(&mut ["http://a:1".to_owned()]).is_err());
        assert!(Security::new().take_schemes(&mut ["http://a:1".to_owned(), "https://b:1".to_owned()]).is_err());
    }
}
