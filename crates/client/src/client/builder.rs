//! [`Builder`]: the checked settings from which clients are made.

use understudy_net::tls::ClientTls;

use super::Client;
use crate::error::ClientError;
use crate::options::{EndpointError, Options, parse_endpoint};
use crate::security::Security;
use crate::transport::link::Credentials;

/// Makes clients that share nothing, such as one for each process after a fork. [`Client::connect_with`] is short for it.
pub struct Builder {
    pub(crate) seeds: Vec<String>,
    pub(crate) options: Options,
    pub(crate) security: Security,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) discovers: bool,
}

impl Builder {
    /// Checks the endpoints, and reads the files of `security`. It needs no runtime.
    ///
    /// # Errors
    /// As [`Client::connect_with`].
    pub fn new<E>(endpoints: E, options: Options, security: Security) -> Result<Self, ClientError>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        let mut endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        let mut security = security.take_schemes(&mut endpoints)?;

        let mut seeds = Vec::with_capacity(endpoints.len());
        for text in &endpoints {
            let address = parse_endpoint(text)?;
            if !seeds.contains(&address) {
                seeds.push(address);
            }
        }
        if seeds.is_empty() {
            return Err(EndpointError { text: String::new() }.into());
        }

        let tls = security.read_files()?;
        Credentials::new(security.clone(), &options)?;
        Ok(Self { seeds, options, security, tls, discovers: true })
    }

    /// With `false`, the client connects only to its endpoints, and lets them forward calls to the primary. This suits a load
    /// balancer. By default, it also connects to the members that they report.
    #[must_use]
    pub fn discover(self, discovers: bool) -> Self {
        Self { discovers, ..self }
    }

    /// The endpoints as `host:port`, each once.
    pub fn endpoints(&self) -> &[String] {
        &self.seeds
    }

    /// Makes a client, whose connections run in the present runtime of Tokio.
    pub fn build(&self) -> Result<Client, ClientError> {
        Client::start(self)
    }
}
