//! The released items for leases, locks and elections.

use std::time::Duration;

use bytes::Bytes;
use understudy_client::{
    Client, ClientError, Compare, Election, Leader, LeaderStream, Leadership, LeaseHandle, LeaseId, LeaseInfo, Lock,
    Position, Revoked, SessionToken,
};

use super::{SECOND, is};

fn traits() {
    is::exact::<(LeaseInfo, Revoked, Leader)>();
    is::copy::<LeaseId>();
    is::id::<LeaseId>();
    is::handle::<Election>();
    is::debug::<(LeaseHandle, Lock, Leadership)>();
    is::send::<(LeaseHandle, Lock, Leadership, LeaderStream)>();
}

fn fields() {
    has_fields!(LeaseInfo { id: LeaseId, ttl: Duration, remaining: Duration, user: String });
    has_fields!(Revoked { position: Position, token: Option<SessionToken> });
    has_fields!(Leader { value: Bytes, token: u64 });
}

async fn leases(client: &Client) -> Result<(), ClientError> {
    let lease: LeaseId = client.grant_lease(SECOND).await?;
    let _: u64 = lease.get();
    let _: Duration = client.keep_alive(lease).await?;
    let _: (LeaseInfo, Vec<Bytes>) = client.show_lease(lease).await?;
    let _: Vec<LeaseInfo> = client.leases().await?;
    let _: Revoked = client.revoke_lease(lease).await?;
    client.grant_lease_with_id(LeaseId::new(1_u64), SECOND).await?;

    let handle: LeaseHandle = client.hold_lease(SECOND).await?;
    let _: LeaseId = handle.id();
    let _: Duration = handle.remaining();
    let _: bool = handle.is_alive();
    handle.lost().await;
    handle.revoke().await
}

async fn locks(client: &Client) -> Result<(), ClientError> {
    let _: Option<Lock> = client.try_lock("a", SECOND).await?;
    let _: Option<Lock> = client.lock_until("a", SECOND, async {}).await?;

    let lock: Lock = client.lock("a", SECOND).await?;
    let _: u64 = lock.token();
    let _guard: Compare = lock.guard();
    let _: &Bytes = lock.key();
    let _lease: &LeaseHandle = lock.lease();
    let _: bool = lock.is_held();
    lock.lost().await;
    lock.unlock().await
}

async fn elections(client: &Client) -> Result<(), ClientError> {
    let election: Election = client.election("a");
    let _: Option<Leader> = election.leader().await?;

    let mut leaders: LeaderStream = election.observe();
    let _: Option<Leader> = leaders.next().await?;

    let leadership: Leadership = election.campaign("me", SECOND).await?;
    let _lock: &Lock = &leadership;
    leadership.proclaim("still me").await?;
    leadership.resign().await
}

fn spawned(client: Client) -> tokio::task::JoinHandle<Result<(), ClientError>> {
    tokio::spawn(async move {
        leases(&client).await?;
        locks(&client).await?;
        elections(&client).await
    })
}
