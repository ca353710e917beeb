//! A cluster whose servers require TLS.

use anyhow::Result;

use super::{Cluster, Options};
use crate::certificates::Certificates;

impl Cluster {
    /// Like [`Cluster::start`], on loopback only. The cluster's own requests have a certificate of the user `admin`, whom the
    /// caller adds before it turns access control on.
    pub async fn start_with_tls(options: &Options) -> Result<(Cluster, Certificates)> {
        let mut cluster = Self::prepare(options)?;
        let certificates = Certificates::create(cluster.dir.join("certificates"))?;
        for (name, node) in &mut cluster.nodes {
            node.launch.arguments.extend(certificates.server_arguments(name)?);
        }
        cluster.dialer = certificates.dialer(Some("admin"))?;
        cluster.start_all()?;
        cluster.wait_settled().await?;
        Ok((cluster, certificates))
    }
}
