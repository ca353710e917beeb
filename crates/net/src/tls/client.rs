//! The files of a client. They are read again for new connections, so an application outlives its certificate.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::UnixTime;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::files::Contents;
use super::trust::roots;
use super::{TlsError, TlsFiles, provider};

/// Checks that a server's certificate is from a trusted CA and names the host, and presents the own one, if there is one.
#[derive(Clone)]
pub struct ClientTls {
    shared: Arc<Shared>,
}

struct Shared {
    files: TlsFiles,
    loaded: Mutex<(Contents, Arc<ClientConfig>)>,
}

impl ClientTls {
    /// Blocks while it reads the files.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let contents = Contents::read(&files)?;
        let config = build(&contents)?;
        Ok(Self { shared: Arc::new(Shared { files, loaded: Mutex::new((contents, config)) }) })
    }

    /// A copy that shares no lock with this one, and is made without reading the files. The child of a fork can use it.
    #[must_use]
    pub fn unshared(&self) -> Self {
        gather_entropy();
        let loaded = Mutex::new(self.shared.loaded.lock().clone());
        Self { shared: Arc::new(Shared { files: self.shared.files.clone(), loaded }) }
    }

    /// Blocks while it reads the files. If they cannot be used at the moment, the earlier ones apply.
    pub(super) fn config(&self) -> Arc<ClientConfig> {
        let mut loaded = self.shared.loaded.lock();
        let reloaded = Contents::read(&self.shared.files).and_then(|contents| {
            if contents != loaded.0 {
                let config = build(&contents)?;
                *loaded = (contents, config);
            }
            Ok(())
        });
        if let Err(error) = reloaded {
            tracing::warn!(%error, "cannot read the tls files again; using the earlier ones");
        }
        Arc::clone(&loaded.1)
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientTls").field(&self.shared.files).finish()
    }
}

fn build(contents: &Contents) -> Result<Arc<ClientConfig>, TlsError> {
    let identity = contents.identity()?;
    let authorities = match &contents.ca {
        Some(ca) => ca.certificates()?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let (roots, _) = roots(&authorities, UnixTime::now());
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
    let builder = builder.with_crls(contents.revocations(&authorities)?).allow_unknown_revocation_status();
    Ok(dialing(builder.build().map_err(|error| contents.unusable(&error))?, identity))
}

/// The first random number of a process costs about 100 ms of CPU time, which must not count against the timeout of a call.
/// After a failure, the handshake reports it.
fn gather_entropy() {
    provider().secure_random.fill(&mut [0]).ok();
}

pub(super) fn dialing(verifier: Arc<dyn ServerCertVerifier>, identity: Option<CertifiedKey>) -> Arc<ClientConfig> {
    gather_entropy();

    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has TLS 1.2 and 1.3");
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
