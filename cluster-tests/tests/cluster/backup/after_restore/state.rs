//! Each kind of state, and the rows of the table that all ways have in common.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use understudy_api::v1;
use understudy_client::{Client, Commit, LeaseId, ReadOptions, Reason, Step, Txn, Versioned};

use crate::membership::members::at;
use crate::replication::subscriptions::site::{NAME, Site};
use crate::steps::prefix;

const HOUR: Duration = Duration::from_secs(3_600);

pub struct State {
    key: Option<Versioned>,
    stamps: Vec<v1::Stamp>,
    lease: LeaseId,
    slot: String,
}

/// The two fencing tokens of one holder.
#[derive(Debug, Clone, Copy)]
pub struct Tokens {
    pub revision: u64,
}

impl Tokens {
    pub async fn next(site: &Site) -> Result<Self> {
        let command = ["lock", "job", "--", "printenv", "UNDERSTUDY_FENCING_TOKEN", "UNDERSTUDY_FENCING_REVISION"];
        let printed = at(&site.cluster, &command).await?;
        let (token, revision) = printed.trim().split_once('\n').context("two tokens")?;
        assert_eq!(token, revision);
        Ok(Self { revision: revision.parse()? })
    }
}

impl State {
    /// Also subscribes the two clusters to each other.
    pub async fn write(site: &Site, neighbor: &Site) -> Result<Self> {
        let client = &site.client;
        client.put("k/kept/own", "1").await?;
        neighbor.client.put("k/kept/received", "1").await?;
        tokio::try_join!(site.subscribe(neighbor), neighbor.subscribe(site))?;

        let lease = LeaseId::new(0xAB);
        client.grant_lease_with_id(lease, HOUR).await?;
        // A client of etcd holds a lock in this way.
        client.txn(Txn::new().then(Step::put("held/ab", "").lease(lease))).await?;
        client.put_with_ttl("ttl", "", HOUR).await?;
        client.prepare(&"open".parse()?, Txn::new().then(Step::put("prepared", "1"))).await?;
        at(&site.cluster, &["user", "add", "early", "--role", "readonly", "--no-password"]).await?;

        let slot = site.slots().await?.pop().context("the slot of the neighbor")?.name;
        Ok(Self { key: client.get("k/kept/own").await?.found, stamps: stamps(client).await?, lease, slot })
    }

    /// Lets the cluster go on after the moment from which its data will continue.
    pub async fn write_later(site: &Site) -> Result<Tokens> {
        at(&site.cluster, &["user", "add", "late", "--role", "readonly", "--no-password"]).await?;
        site.client.put("k/later", vec![0; 100_000]).await?;
        Tokens::next(site).await
    }

    pub fn check_report(&self, printed: &str) -> Result<()> {
        let report: Value = serde_json::from_str(printed)?;
        assert_eq!(report["prepared"][0]["global_id"], "open");
        assert_eq!(report["slots"], json!([self.slot]));
        assert_eq!(report["subscriptions"], json!([NAME]));
        assert_eq!(report["leases"], 1);
        assert!(report["fencing_warning"].is_string());
        Ok(())
    }

    /// Ends the lease and the prepared transaction.
    pub async fn check(&self, site: &Site) -> Result<()> {
        let client = &site.client;
        assert_eq!(client.get("k/kept/own").await?.found, self.key);
        assert_eq!(stamps(client).await?, self.stamps);

        let (_, info) = client.read_with_info("ttl", ReadOptions::linearizable()).await?;
        let ttl = info.and_then(|info| info.ttl).context("the key has no TTL")?;
        ensure!((HOUR / 2..=HOUR + Duration::from_secs(1)).contains(&ttl), "{ttl:?}");

        assert_eq!(client.keep_alive(self.lease).await?, HOUR);
        assert!(client.try_lock("held", HOUR).await?.is_none());
        client.revoke_lease(self.lease).await?;
        client.try_lock("held", HOUR).await?.context("the lock is not free")?.unlock().await?;

        // A batch does not wait for a lock.
        let refused = client.commit_batch(vec![Commit::new().put("prepared", "2")]).await?.remove(0);
        assert_eq!(refused.err().and_then(|error| error.reason()), Some(Reason::KeyLocked));
        client.commit_prepared(&"open".parse()?).await?;
        assert_eq!(site.values(&["prepared"]).await?, ["1"]);

        let users = at(&site.cluster, &["user", "list"]).await?;
        ensure!(users.contains("early") && users.contains("late"), "{users}");
        Ok(())
    }
}

/// The stamps that a new subscriber would get.
async fn stamps(client: &Client) -> Result<Vec<v1::Stamp>> {
    let name = || "stamps".to_owned();
    let slot = v1::CreateSlotRequest {
        name: name(),
        kind: v1::SlotKind::Logical.into(),
        keys: vec![prefix("k/kept/")],
        subscriber: "0000000000000001".to_owned(),
        ..Default::default()
    };
    client.create_slot(slot).await?;
    let page = client.copy_slot(v1::CopySlotRequest { name: name(), ..Default::default() }).await?;
    client.drop_slot(v1::DropSlotRequest { name: name(), ..Default::default() }).await?;

    let stamps: Vec<_> = page.changes.into_iter().filter_map(|change| change.stamp).collect();
    assert_eq!(stamps.len(), 2);
    Ok(stamps)
}
