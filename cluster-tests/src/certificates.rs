//! The CA of a test cluster, and the files of its certificates.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use understudy_net::Dialer;
use understudy_net::cert::{Ca, Issued, Validity};
use understudy_net::tls::{ClientTls, TlsFiles};

pub struct Certificates {
    ca: Ca,
    dir: PathBuf,
}

impl Certificates {
    /// Creates `dir` and a new CA.
    pub fn create(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let made = Self { ca: Ca::new(Validity::days(1_000))?, dir };
        fs::write(made.ca_file(), made.ca.cert_pem())?;
        Ok(made)
    }

    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// The flags with which the server `name` uses TLS on loopback.
    pub fn server_arguments(&self, name: &str) -> Result<Vec<String>> {
        let issued = self.ca.node(&name.parse()?, &["127.0.0.1"], Validity::days(365))?;
        let (cert, key) = self.store(&format!("node-{name}"), &issued)?;
        let flag = |flag: &str, file: &Path| [flag.to_owned(), file.display().to_string()];
        Ok([flag("--tls-cert", &cert), flag("--tls-key", &key), flag("--tls-ca", &self.ca_file())].concat())
    }

    /// The files of a new certificate and its key.
    pub fn user(&self, name: &str) -> Result<(PathBuf, PathBuf)> {
        self.store(&format!("user-{name}"), &self.ca.user(name, Validity::days(365))?)
    }

    /// Connects with the certificate of `user`, or without one.
    pub fn dialer(&self, user: Option<&str>) -> Result<Dialer> {
        let (cert, key) = user.map(|user| self.user(user)).transpose()?.unzip();
        let files = TlsFiles { cert, key, ca: Some(self.ca_file()), crl: None };
        Ok(Dialer::default().with_client_tls(ClientTls::load(files)?))
    }

    /// Each certificate has files of its own, because their users read them again when they change.
    fn store(&self, name: &str, issued: &Issued) -> Result<(PathBuf, PathBuf)> {
        let dir = tempfile::Builder::new().prefix(&format!("{name}-")).tempdir_in(&self.dir)?.keep();
        let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
        fs::write(&cert, &issued.cert)?;
        fs::write(&key, issued.key.as_bytes())?;
        Ok((cert, key))
    }
}
