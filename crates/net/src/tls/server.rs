//! The files of a server. They are read again when they change; a set that cannot be used leaves the earlier one in place.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, ServerConfig};
use tokio::sync::watch;
use understudy_types::text::one_line;
use understudy_types::{NodeName, WatchExt, run_blocking};

use super::certificate::{parse, subject};
use super::error::defect;
use super::files::Contents;
use super::handshake::host_of;
use super::trust::{Trust, Verifier};
use super::{MEMBER_URI_PREFIX, Port, Subject, TlsError, TlsFiles, TlsMode, client, provider};
use crate::log_limit::LogLimit;

/// How often the files are read. A change applies when two reads agree, because a writer may not have finished.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// The certificate of a member, and what it trusts. Clones share the files.
#[derive(Clone)]
pub struct ServerTls {
    shared: Arc<Shared>,
}

struct Shared {
    files: TlsFiles,
    mode: TlsMode,
    name: NodeName,
    loaded: watch::Sender<Arc<Loaded>>,
    /// Also locked during a reload, so that an older read never replaces a newer one.
    previous_read: Mutex<Option<Result<Contents, TlsError>>>,
    problem: Mutex<Option<String>>,
    failures: LogLimit,
}

/// One set of files.
pub(super) struct Loaded {
    contents: Contents,
    chain: Vec<CertificateDer<'static>>,
    /// See [`Trust::validities`].
    validities: Vec<RangeInclusive<u64>>,
    pub trust: Arc<Trust>,
    /// One configuration for each [`Port`].
    pub accepting: [Arc<ServerConfig>; 4],
    pub dialing: Arc<ClientConfig>,
}

impl ServerTls {
    /// Blocks while it reads the files. Fails unless the other members would accept the certificate as that of `name`.
    pub fn load(files: TlsFiles, mode: TlsMode, name: &NodeName) -> Result<Self, TlsError> {
        let loaded = Loaded::new(Contents::read(&files)?, name)?;
        loaded.verify_own().map_err(|error| loaded.invalid(&error))?;
        let (name, loaded) = (name.clone(), watch::Sender::new(Arc::new(loaded)));
        let (previous_read, problem, failures) = Default::default();
        Ok(Self { shared: Arc::new(Shared { files, mode, name, loaded, previous_read, problem, failures }) })
    }

    /// The member that the certificate in `files` names, if it can be read.
    pub fn member_in(files: &TlsFiles) -> Option<NodeName> {
        match subject(&Contents::read(files).ok()?.cert?.certificates().ok()?[0])? {
            Subject::Member(name) => Some(name),
            Subject::User(_) => None,
        }
    }

    pub fn mode(&self) -> TlsMode {
        self.shared.mode
    }

    /// When the first of the certificate, its intermediate CAs and its CA expires, in Unix time.
    pub fn expires_at_ms(&self) -> i64 {
        self.validities_ms().iter().map(|validity| *validity.end()).min().unwrap_or_default()
    }

    /// When the certificate, its intermediate CAs and its CA are valid, in this order, in Unix time.
    pub fn validities_ms(&self) -> Vec<RangeInclusive<i64>> {
        let ms = |seconds: &u64| i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX);
        self.loaded().validities.iter().map(|validity| ms(validity.start())..=ms(validity.end())).collect()
    }

    /// Why the files on disk are not in full use, or why others refuse the certificate.
    pub fn problem(&self) -> Option<String> {
        self.shared.problem.lock().clone()
    }

    /// Whether clients that connect to `address`, which is `host:port`, accept the certificate.
    pub fn is_for(&self, address: &str) -> bool {
        let loaded = self.loaded();
        let own = ParsedCertificate::try_from(&loaded.chain[0]).ok();
        own.zip(host_of(address)).is_some_and(|(own, host)| verify_server_name(&own, &host).is_ok())
    }

    /// Applies changes of the files, until the future is dropped.
    pub async fn follow_files(self) {
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            let this = self.clone();
            run_blocking(move || this.reload_if_stable()).await;
        }
    }

    /// Reads the files now, and blocks meanwhile. [`Self::problem`] has the outcome.
    pub fn reload(&self) {
        let _reloading = self.shared.previous_read.lock();
        self.apply(Contents::read(&self.shared.files));
    }

    pub(super) fn reload_if_stable(&self) {
        let mut previous = self.shared.previous_read.lock();
        let read = Contents::read(&self.shared.files);
        if previous.as_ref() == Some(&read) { self.apply(read) } else { *previous = Some(read) }
    }

    fn apply(&self, read: Result<Contents, TlsError>) {
        let problem = match read.and_then(|contents| self.replace(contents)) {
            Ok(loaded) => loaded.problem(),
            Err(error) => Some(format!("{error} (the earlier files stay in use)")),
        };
        let mut reported = self.shared.problem.lock();
        if let Some(problem) = problem.as_ref().filter(|_| problem != *reported) {
            tracing::error!(problem, "the tls files need attention");
        }
        *reported = problem;
    }

    /// Returns the set that is in use afterwards.
    fn replace(&self, contents: Contents) -> Result<Arc<Loaded>, TlsError> {
        use CertificateError::{Expired, ExpiredContext, Revoked};
        let current = self.loaded();
        if contents == current.contents {
            return Ok(current);
        }
        let new = Arc::new(Loaded::new(contents, &self.shared.name)?);
        match new.verify_own() {
            Ok(()) => {}
            // The earlier set has the same defect, and would also accept the others that the new list revokes.
            Err(rustls::Error::InvalidCertificate(Revoked | Expired | ExpiredContext { .. }))
                if new.chain == current.chain => {}
            Err(error) => return Err(new.invalid(&error)),
        }
        self.shared.loaded.send_replace(Arc::clone(&new));
        tracing::info!("read the changed tls files");
        Ok(new)
    }

    pub(super) fn loaded(&self) -> Arc<Loaded> {
        self.shared.loaded.get()
    }

    pub(super) fn changes(&self) -> watch::Receiver<Arc<Loaded>> {
        self.shared.loaded.subscribe()
    }

    /// Logs a connection that one of its ends has refused, unless another one was logged just now.
    pub fn log_refusal(&self, address: &dyn fmt::Display, why: &dyn fmt::Display) {
        if let Some(refused) = self.shared.failures.count() {
            tracing::warn!(%address, %why, refused, "a connection was refused because of tls");
        }
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServerTls").field(&self.shared.files).field(&self.shared.mode).finish()
    }
}

impl Loaded {
    fn new(contents: Contents, name: &NodeName) -> Result<Self, TlsError> {
        let (Some(identity), Some(cert), Some(ca)) = (contents.identity()?, &contents.cert, &contents.ca) else {
            return Err(TlsError::Incomplete("a server needs both --tls-cert and --tls-ca"));
        };
        let (chain, authorities) = (identity.cert.clone(), ca.certificates()?);
        check_is_for_member(&chain[0], name).map_err(|why| cert.error(why))?;
        let revocations = contents.revocations(&[authorities.as_slice(), &chain[1..]].concat())?;
        let trust = Arc::new(Trust::new(authorities, revocations).map_err(|error| contents.unusable(&error))?);
        Ok(Self {
            accepting: [Port::Client, Port::Peer, Port::Http, Port::Etcd]
                .map(|port| accepting(port, &trust, identity.clone())),
            dialing: client::dialing(Verifier::new(&trust, true), Some(identity)),
            validities: trust.validities(&chain),
            contents,
            chain,
            trust,
        })
    }

    fn verify_own(&self) -> Result<(), rustls::Error> {
        self.trust.verify(&self.chain[0], &self.chain[1..], UnixTime::now())
    }

    fn problem(&self) -> Option<String> {
        if let Err(error) = self.verify_own() {
            return Some(self.invalid(&error).to_string());
        }
        let authority = one_line(&self.trust.revoked_authority()?);
        Some(format!("a revocation list names the CA {authority}, which stays trusted; remove it from --tls-ca"))
    }

    fn invalid(&self, error: &rustls::Error) -> TlsError {
        let cert = self.contents.cert.as_ref().expect("a server has a certificate");
        cert.error(format!("the certificate {}", defect(error)))
    }
}

fn check_is_for_member(own: &CertificateDer<'_>, name: &NodeName) -> Result<(), String> {
    match subject(own) {
        Some(Subject::Member(named)) if named == *name => {}
        Some(Subject::Member(other)) => {
            return Err(format!("the certificate is that of member {other}, but this is {name}; give each its own"));
        }
        Some(Subject::User(_)) | None => {
            return Err(format!(
                "the certificate names no member; it needs the subject alternative name URI:{MEMBER_URI_PREFIX}{name} \
                 and no other member's, as from `understudy cert node`"
            ));
        }
    }
    let has_both_usages = parse(own).and_then(|own| {
        let usages = own.extended_key_usage().ok()??.value;
        Some(usages.server_auth && usages.client_auth)
    });
    match has_both_usages {
        Some(false) => Err("the certificate needs both extended key usages, serverAuth and clientAuth".to_owned()),
        Some(true) | None => Ok(()),
    }
}

fn accepting(port: Port, trust: &Arc<Trust>, identity: CertifiedKey) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let mut config = builder
        .expect("the provider has TLS 1.2 and 1.3")
        .with_client_cert_verifier(Verifier::new(trust, port == Port::Peer))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.alpn_protocols = match port {
        Port::Client | Port::Peer => vec![b"h2".to_vec()],
        Port::Http => vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()],
        Port::Etcd => vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()],
    };
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
