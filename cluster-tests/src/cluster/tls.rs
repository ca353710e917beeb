//! A cluster whose servers require TLS.

use anyhow::Result;

use super::{Cluster, Options};
use crate::certificates::Certificates;

impl Cluster {
    /// Like [`Cluster::start`], on loopback only. The cluster's own requests have a certificate of the user `admin`, whom the
    /// caller adds before it turns access control on.
    pub async fn start_with_tls(options: &Options) -> Result<(Cluster, Certificates)> {
        let mut cluster = Self::prepare(options)?;
        let certificates = cluster.install_certificates()?;
        cluster.dialer = certificates.dialer(Some("admin"))?;
        cluster.start_all()?;
        cluster.wait_settled().await?;
        Ok((cluster, certificates))
    }

    /// Takes effect at the next start of each node. The cluster's own requests do not use TLS yet.
    pub fn install_certificates(&mut self) -> Result<Certificates> {
        let made = Certificates::create(self.dir.join("certificates"))?;
        for (name, node) in &mut self.nodes {
            made.issue_node(name)?;
            let files = [made.node_file(name), made.ca_file(), made.crl_file()];
            for (flag, file) in ["--tls-cert", "--tls-ca", "--tls-crl"].into_iter().zip(files) {
                node.launch.set_flag(flag, &file.to_string_lossy());
            }
        }
        Ok(made)
    }
}
