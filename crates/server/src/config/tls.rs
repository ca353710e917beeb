//! The TLS settings of a server, and the check of their files.

use std::collections::BTreeMap;

use understudy_net::tls::{ServerTls, TlsError, TlsFiles, TlsMode};

use super::file::Given;
use super::{ConfigError, ServerConfig};

impl ServerConfig {
    /// Reads the files, and blocks meanwhile. Returns `None` if the server has no certificate.
    pub fn load_tls(&self) -> Result<Option<ServerTls>, TlsError> {
        let files = TlsFiles {
            cert: self.tls_cert.clone(),
            key: self.tls_key.clone(),
            ca: self.tls_ca.clone(),
            crl: self.tls_crl.clone(),
        };
        self.tls_mode.map(|mode| ServerTls::load(files, mode, &self.name)).transpose()
    }

    /// One TLS setting without the others must not lead to a server without TLS.
    pub(super) fn check_tls_is_complete(&self) -> Result<(), ConfigError> {
        let is_wanted = self.tls_mode.is_some() || self.tls_key.is_some() || self.tls_ca.is_some();
        match (&self.tls_cert, &self.tls_ca) {
            (None, _) if is_wanted || self.tls_crl.is_some() => Err(ConfigError::Missing { name: "tls_cert" }),
            (Some(_), None) => Err(ConfigError::Missing { name: "tls_ca" }),
            (None, _) | (Some(_), Some(_)) => Ok(()),
        }
    }

    /// Reads the files. Returns a warning if clients would refuse the certificate.
    pub(super) fn check_tls_files(&self) -> Result<Option<String>, ConfigError> {
        let Some(tls) = self.load_tls()? else { return Ok(None) };
        let mut advertised = [("--advertise", &self.advertise), ("--etcd-advertise", &self.etcd_advertise)].into_iter();
        Ok(advertised.find(|(_, address)| !address.is_empty() && !tls.is_for(address)).map(|(flag, address)| {
            format!(
                "the certificate does not name the host of {address}, to which clients are sent, so they refuse it; \
                 add the host to the certificate, or set {flag}"
            )
        }))
    }
}

/// Checks the files that a configuration file names. The name of the member may come from another source.
pub(super) fn check_given(given: &BTreeMap<String, Given>) -> Result<(), ConfigError> {
    let path = |name: &str| super::values::file(&given.get(name)?.text).ok()?;
    let files = TlsFiles { cert: path("tls_cert"), key: path("tls_key"), ca: path("tls_ca"), crl: path("tls_crl") };
    if files.cert.is_none() || files.ca.is_none() {
        return Ok(());
    }
    let name = given.get("name").and_then(|name| name.text.trim().parse().ok());
    let name = name.or_else(|| ServerTls::member_in(&files)).unwrap_or_else(|| "NAME".parse().expect("a name"));
    Ok(ServerTls::load(files, TlsMode::Require, &name).map(drop)?)
}
