//! Peer addresses that a test can lead to another member.

use std::collections::BTreeMap;

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use understudy_types::WatchExt;

use crate::cluster::Cluster;

/// Stands for a host name: a change affects only later connections.
pub struct Alias {
    address: String,
    target: watch::Sender<String>,
}

impl Alias {
    async fn of(target: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (target, present) = watch::channel(target.to_owned());
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let target = present.get();
                tokio::spawn(async move {
                    let mut far = TcpStream::connect(target).await?;
                    near.set_nodelay(true)?;
                    far.set_nodelay(true)?;
                    tokio::io::copy_bidirectional(&mut near, &mut far).await
                });
            }
        });
        Ok(Self { address, target })
    }

    pub fn point_to(&self, target: &str) {
        self.target.send_replace(target.to_owned());
    }
}

/// Makes the members reach each other through aliases.
pub async fn install_aliases(cluster: &mut Cluster) -> Result<BTreeMap<String, Alias>> {
    let mut aliases = BTreeMap::new();
    for name in cluster.names() {
        aliases.insert(name.clone(), Alias::of(cluster.peer_address(&name)).await?);
    }

    let members: Vec<String> = aliases.iter().map(|(name, alias)| format!("{name}={}", alias.address)).collect();
    for (name, alias) in &aliases {
        cluster.launch_mut(name).set_flag("--peer-advertise", &alias.address);
        cluster.launch_mut(name).set_flag("--initial-cluster", &members.join(","));
    }
    Ok(aliases)
}
