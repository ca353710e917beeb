//! What TLS and tokens cost: an open and a protected cluster run side by side, and take turns, because the speed of a machine
//! changes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::scenario::caught_up;
use serde::Serialize;
use understudy_api::v1;
use understudy_client::{Client, Security};
use understudy_types::DurabilityLevel;

use crate::figures::median;
use crate::workloads::{Clients, puts};

pub const CLIENTS: usize = 64;
const PASSWORD: &str = "only for this measurement";

/// Medians of all turns.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct SecurityCost {
    pub turns: usize,
    pub open_per_second: f64,
    pub protected_per_second: f64,
    /// The median of the ratios of each turn.
    pub ratio: f64,
    /// From the kill of the primary to the next acknowledged commit.
    pub open_failover_ms: f64,
    pub protected_failover_ms: f64,
}

struct Side {
    cluster: Cluster,
    clients: Clients,
    rates: Vec<f64>,
    failovers_ms: Vec<f64>,
}

impl Side {
    async fn new(cluster: Cluster, security: Security) -> Result<Self> {
        let clients = Clients::connect_with(&cluster, CLIENTS, &security).await?;
        Ok(Self { cluster, clients, rates: Vec::new(), failovers_ms: Vec::new() })
    }

    async fn fail_over(&mut self) -> Result<()> {
        let (primary, client) = (self.cluster.wait_settled().await?, self.clients.of(0));
        // A node that still replays its WAL after the last kill would take CPU time from this failover.
        caught_up(&self.cluster, client.put("put/failover", "before").await?.position.lsn).await?;
        let killed = Instant::now();
        self.cluster.kill9(&primary)?;
        client.put("put/failover", "after").await?;
        self.failovers_ms.push(killed.elapsed().as_secs_f64() * 1e3);
        self.cluster.start_node(&primary)?;
        self.cluster.wait_settled().await.map(drop)
    }
}

/// TLS on all ports, and a user with a password whose role grants a range of keys.
async fn protected(options: &Options) -> Result<Side> {
    let (cluster, certificates) = Cluster::start_with_tls(options).await?;
    let (security, (cert, key)) = (Security::new().ca(certificates.ca_file()), certificates.user("admin")?);
    let admin =
        Client::connect_with(cluster.endpoints(), Default::default(), security.clone().certificate(cert, key)).await?;
    let grants = vec![v1::Grant { start: "put/".into(), end: "put0".into(), read: true, write: true }];
    admin.add_role(v1::AddRoleRequest { name: "app".to_owned(), grants }).await?;
    for name in ["admin", "app"].map(str::to_owned) {
        admin
            .add_user(v1::AddUserRequest {
                roles: vec![name.clone()],
                name,
                password: PASSWORD.to_owned(),
                limits: None,
            })
            .await?;
    }
    admin.enable_access(true).await?;
    Side::new(cluster, security.password("app", PASSWORD)).await
}

pub async fn measure(options: &Options, dir: &Path, turns: usize, window: Duration) -> Result<SecurityCost> {
    let in_folder = |name: &str| {
        std::fs::create_dir(dir.join(name)).context("cannot create a directory")?;
        anyhow::Ok(Options { dir: Some(dir.join(name)), ..options.clone() })
    };
    let open = Side::new(Cluster::start(&in_folder("open")?).await?, Security::new()).await?;
    let mut sides = [open, protected(&in_folder("protected")?).await?];
    // Neither side always follows the other.
    let order = || (0..turns).flat_map(|turn| [turn % 2, 1 - turn % 2]);
    for side in order() {
        let rate = puts(&sides[side].clients, DurabilityLevel::On, CLIENTS, window).await?.per_second;
        ensure!(rate > 0.0, "nothing was committed");
        sides[side].rates.push(rate);
    }
    eprintln!("bench: failovers with and without TLS, {turns} times");
    for side in order() {
        sides[side].fail_over().await?;
    }
    let [open, protected] = sides;
    let cost = SecurityCost {
        turns,
        ratio: median(protected.rates.iter().zip(&open.rates).map(|(protected, open)| protected / open).collect()),
        open_per_second: median(open.rates),
        protected_per_second: median(protected.rates),
        open_failover_ms: median(open.failovers_ms),
        protected_failover_ms: median(protected.failovers_ms),
    };
    drop((open.clients, protected.clients));
    open.cluster.finish().await?;
    protected.cluster.finish().await?;
    Ok(cost)
}
