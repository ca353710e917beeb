//! Three etcd servers on this machine, for comparison. They are used through their JSON gateway, with a new connection for each
//! request.

use std::path::Path;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster_tests::etcd::{RealEtcd, post};
use cluster_tests::wait;
use serde_json::json;

pub const SERVERS: usize = 3;
const STATUS: &str = "/v3/maintenance/status";

pub struct Etcd(RealEtcd);

impl Etcd {
    /// Returns `None` if etcd is not installed.
    pub async fn start(dir: &Path) -> Result<Option<Etcd>> {
        if RealEtcd::probe().is_err() {
            eprintln!("bench: etcd is not installed (apt install etcd-server), so there is no comparison");
            return Ok(None);
        }
        Ok(Some(Etcd(RealEtcd::start(dir, SERVERS, &[]).await?)))
    }

    /// Asks one server after the other until one accepts the value.
    pub async fn put(&self, key: &str, value: &str) -> Result<()> {
        let request = json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) });
        let mut last = None;
        for address in &self.0.addresses {
            match post(address, "/v3/kv/put", &request).await {
                Ok(_) => return Ok(()),
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("no server")?)
    }

    /// Makes the next server the leader.
    pub async fn move_leader(&self) -> Result<()> {
        let (at, addresses) = (leader(&self.0).await?, &self.0.addresses);
        let next = post(&addresses[(at + 1) % SERVERS], STATUS, &json!({})).await?;
        let request = json!({ "targetID": next["header"]["member_id"] });
        post(&addresses[at], "/v3/maintenance/transfer-leadership", &request).await.map(drop)
    }
}

/// Waits until all servers answer and name the same leader, and returns its index.
pub async fn leader(etcd: &RealEtcd) -> Result<usize> {
    let agreed = async || {
        let mut answers = Vec::new();
        for address in &etcd.addresses {
            answers.push(post(address, STATUS, &json!({})).await.ok()?);
        }
        let id = &answers.first()?["leader"];
        let all_agree = answers.iter().all(|answer| answer["leader"] == *id);
        answers.iter().position(|answer| answer["header"]["member_id"] == *id).filter(|_| all_agree)
    };
    wait::until("a leader of etcd", async || Ok(agreed().await)).await
}
