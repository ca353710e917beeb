//! Finds and moves the leader of etcd, through its JSON gateway.

use anyhow::Result;
use cluster_tests::etcd::{RealEtcd, post};
use cluster_tests::wait;
use serde_json::json;

/// The largest quota that etcd recommends, and room for the commits that load a dataset. The other defaults are already
/// etcd's fastest durable settings.
pub const FLAGS: [&str; 2] = ["--quota-backend-bytes=8589934592", "--max-txn-ops=10000"];
const STATUS: &str = "/v3/maintenance/status";

/// Waits until all servers answer and name the same leader.
pub async fn leader_and_term(etcd: &RealEtcd) -> Result<(usize, u64)> {
    let agreed = async || {
        let mut answers = Vec::new();
        for address in &etcd.addresses {
            answers.push(post(address, STATUS, &json!({})).await.ok()?);
        }

        let leader =
            answers.iter().position(|own| answers.iter().all(|any| any["leader"] == own["header"]["member_id"]))?;
        Some((leader, answers[leader]["raftTerm"].as_str()?.parse::<u64>().ok()?))
    };
    wait::until("a leader of etcd", async || Ok(agreed().await)).await
}

pub async fn move_leader(etcd: &RealEtcd, from: usize, to: usize) -> Result<()> {
    let status = post(&etcd.addresses[to], STATUS, &json!({})).await?;
    let request = json!({ "targetID": status["header"]["member_id"] });
    post(&etcd.addresses[from], "/v3/maintenance/transfer-leadership", &request).await.map(drop)
}
