//! A gRPC client for one node, without routing and retries.
//!
//! The Rust client finds the current primary by itself. A test of a deposed primary must send its requests to that
//! node, and they must not be forwarded.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use understudy_api::error::RpcError;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::v1::members_client::MembersClient;
use understudy_api::v1::sites_client::SitesClient;
use understudy_api::v1::slots_client::SlotsClient;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_api::v1::verification_client::VerificationClient;
use understudy_net::{Dialer, Tuning};
use understudy_types::Position;

use crate::cluster::Control;

pub(crate) const TUNING: Tuning = Tuning { ping_while_idle: false, ..Tuning::PEER };
/// A page of a scan holds values of up to 4 MiB.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
const SMALL_WINDOW_BYTES: u32 = 64 << 10;

/// A client of one node. It connects on the first request and reconnects after the node was restarted.
#[derive(Debug, Clone)]
pub struct NodeClient {
    kv: KvClient<Channel>,
    /// Has a small window, so the node notices at once when nothing is read.
    unbuffered_kv: KvClient<Channel>,
    leases: LeasesClient<Channel>,
    two_phase: TwoPhaseClient<Channel>,
    slots: SlotsClient<Channel>,
    verification: VerificationClient<Channel>,
    sites: SitesClient<Channel>,
    members: MembersClient<Channel>,
    cluster: ClusterClient<Channel>,
    timeout: Duration,
    allows_forwarding: bool,
    simulation: Option<Arc<dyn Control>>,
}

impl NodeClient {
    /// Creates a client of the node at `address` (`host:port`) that waits at most `timeout` for each response.
    pub fn new(dialer: &Dialer, address: &str, timeout: Duration) -> Result<NodeClient> {
        let channel = dialer.channel(address, &TUNING)?;
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let unbuffered = dialer.channel_with_windows(address, &TUNING, SMALL_WINDOW_BYTES, SMALL_WINDOW_BYTES)?;
        let unbuffered_kv = KvClient::new(unbuffered).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (leases, two_phase) = (LeasesClient::new(channel.clone()), TwoPhaseClient::new(channel.clone()));
        let slots = SlotsClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let verification = VerificationClient::new(channel.clone());
        let sites = SitesClient::new(channel.clone());
        let members = MembersClient::new(channel.clone());
        let cluster = ClusterClient::new(channel);
        Ok(NodeClient {
            kv,
            unbuffered_kv,
            leases,
            two_phase,
            slots,
            verification,
            sites,
            members,
            cluster,
            timeout,
            allows_forwarding: false,
            simulation: None,
        })
    }

    /// Allows for the latency of a simulation, and lets it check each acknowledgement.
    pub(crate) fn in_simulation(self, control: Arc<dyn Control>) -> Self {
        Self { timeout: self.timeout + control.latency(), simulation: Some(control), ..self }
    }

    /// Lets the node forward requests to the primary, as it does for a plain stub.
    pub fn forwarded(self) -> Self {
        Self { allows_forwarding: true, ..self }
    }

    pub async fn status(&self) -> Result<v1::StatusResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(v1::StatusRequest {}, async |request| cluster.status(request).await).await
    }

    /// The timeout applies to each message.
    pub async fn verify(&self) -> Result<v1::VerifyReport, Status> {
        let mut verification = self.verification.clone();
        let mut messages =
            self.bounded(v1::VerifyRequest::default(), async |request| verification.verify(request).await).await?;
        while let Some(message) =
            tokio::time::timeout(self.timeout, messages.message()).await.map_err(|_| self.late())??
        {
            if let Some(report) = message.report {
                return Ok(report);
            }
        }
        Err(Status::internal("the verification has ended without a report"))
    }

    pub async fn promote(&self, request: v1::PromoteRequest) -> Result<v1::PromoteResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(request, async |request| cluster.promote(request).await).await
    }

    pub async fn cancel_demotion(&self) -> Result<v1::CancelDemotionResponse, Status> {
        let mut sites = self.sites.clone();
        self.bounded(v1::CancelDemotionRequest::default(), async |request| sites.cancel_demotion(request).await).await
    }

    pub async fn doctor(&self) -> Result<v1::DoctorResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(v1::DoctorRequest {}, async |request| cluster.doctor(request).await).await
    }

    pub async fn history(&self) -> Result<v1::HistoryResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(v1::HistoryRequest {}, async |request| cluster.history(request).await).await
    }

    pub async fn show_settings(&self) -> Result<v1::ShowSettingsResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::ShowSettingsRequest::default();
        self.bounded(request, async |request| cluster.show_settings(request).await).await
    }

    pub async fn set_settings(&self, settings: &[(&str, &str)]) -> Result<v1::SetSettingsResponse, Status> {
        let mut cluster = self.cluster.clone();
        let settings = settings.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        let request = v1::SetSettingsRequest { settings, ..Default::default() };
        self.bounded(request, async |request| cluster.set_settings(request).await).await
    }

    /// `to` is empty for the best standby.
    pub async fn switchover(&self, to: &str) -> Result<v1::SwitchoverResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::SwitchoverRequest { to: to.to_owned(), from_timeline: 0 };
        self.bounded(request, async |request| cluster.switchover(request).await).await
    }

    pub async fn schedule_switchover(
        &self,
        to: &str,
        at: Option<SystemTime>,
    ) -> Result<v1::ScheduleSwitchoverResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::ScheduleSwitchoverRequest { to: to.to_owned(), at: at.map(Into::into) };
        self.bounded(request, async |request| cluster.schedule_switchover(request).await).await
    }

    /// Replaces a member that has lost its data directory.
    pub async fn replace_member(&self, name: &str) -> Result<v1::ReplaceMemberResponse, Status> {
        self.replace_member_at(name, "").await
    }

    /// Replaces a member by the empty node at this peer address.
    pub async fn replace_member_at(&self, name: &str, address: &str) -> Result<v1::ReplaceMemberResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::ReplaceMemberRequest { name: name.to_owned(), peer_address: address.to_owned() };
        self.bounded(request, async |request| cluster.replace_member(request).await).await
    }

    pub async fn add_member(&self, address: &str) -> Result<v1::AddMemberResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::AddMemberRequest { peer_address: address.to_owned() };
        self.bounded(request, async |request| cluster.add_member(request).await).await
    }

    pub async fn set_member_address(&self, name: &str, address: &str) -> Result<v1::SetMemberAddressResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::SetMemberAddressRequest { name: name.to_owned(), peer_address: address.to_owned() };
        self.bounded(request, async |request| cluster.set_member_address(request).await).await
    }

    pub async fn set_vote(&self, name: &str, votes: bool) -> Result<v1::SetVoteResponse, Status> {
        let mut members = self.members.clone();
        let request = v1::SetVoteRequest { name: name.to_owned(), votes };
        self.bounded(request, async |request| members.set_vote(request).await).await
    }

    /// Removes a member for good.
    pub async fn remove_member(&self, name: &str) -> Result<v1::RemoveMemberResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::RemoveMemberRequest { name: name.to_owned() };
        self.bounded(request, async |request| cluster.remove_member(request).await).await
    }

    /// Elects `to`, or else the best node, without the help of the primary.
    pub async fn failover(&self, to: &str) -> Result<v1::FailoverResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::FailoverRequest { to: to.to_owned(), ..v1::FailoverRequest::default() };
        self.bounded(request, async |request| cluster.failover(request).await).await
    }

    /// The server hands its role over, stops and starts again.
    pub async fn restart(&self) -> Result<v1::StopResponse, Status> {
        let mut cluster = self.cluster.clone();
        let request = v1::StopRequest { restart: true, ..v1::StopRequest::default() };
        self.bounded(request, async |request| cluster.stop(request).await).await
    }

    pub async fn get(&self, key: &[u8], consistency: v1::Consistency) -> Result<v1::GetResponse, Status> {
        self.read(key, read_options(consistency)).await
    }

    pub async fn read(&self, key: &[u8], options: v1::ReadOptions) -> Result<v1::GetResponse, Status> {
        let mut kv = self.kv.clone();
        let request = v1::GetRequest { key: key.to_vec().into(), options: Some(options) };
        self.bounded(request, async |request| kv.get(request).await).await
    }

    pub async fn commit(&self, request: v1::CommitRequest) -> Result<v1::CommitResponse, Status> {
        let mut kv = self.kv.clone();
        let is_durable = waits_for_flushes(request.durability());
        let done = self.bounded(request, async |request| kv.commit(request).await).await?;
        if is_durable || done.already_done {
            self.note_durable(done.position);
        }
        Ok(done)
    }

    pub async fn commit_batch(&self, commits: Vec<v1::CommitRequest>) -> Result<v1::CommitBatchResponse, Status> {
        let mut kv = self.kv.clone();
        self.bounded(v1::CommitBatchRequest { commits }, async |request| kv.commit_batch(request).await).await
    }

    pub async fn txn(&self, request: v1::TxnRequest) -> Result<v1::TxnResponse, Status> {
        let mut kv = self.kv.clone();
        let is_durable = waits_for_flushes(request.durability());
        let done = self.bounded(request, async |request| kv.txn(request).await).await?;
        if is_durable || done.already_done {
            self.note_durable(done.position);
        }
        Ok(done)
    }

    /// The timeout holds only for the start of the stream.
    pub async fn watch(&self, request: v1::WatchRequest) -> Result<Streaming<v1::WatchResponse>, Status> {
        let started = tokio::time::timeout(self.timeout, self.kv.clone().watch(request)).await;
        started.map_err(|_| self.late())?.map(tonic::Response::into_inner)
    }

    pub async fn grant_lease(&self, request: v1::GrantLeaseRequest) -> Result<v1::GrantLeaseResponse, Status> {
        let mut leases = self.leases.clone();
        self.bounded(request, async |request| leases.grant(request).await).await
    }

    pub async fn keep_alive(&self, lease: u64) -> Result<v1::KeepAliveResponse, Status> {
        let mut leases = self.leases.clone();
        self.bounded(v1::KeepAliveRequest { lease }, async |request| leases.keep_alive(request).await).await
    }

    pub async fn revoke_lease(&self, request: v1::RevokeLeaseRequest) -> Result<v1::RevokeLeaseResponse, Status> {
        let mut leases = self.leases.clone();
        self.bounded(request, async |request| leases.revoke(request).await).await
    }

    /// The first page of the leases.
    pub async fn leases(&self) -> Result<v1::ListLeasesResponse, Status> {
        let mut leases = self.leases.clone();
        self.bounded(v1::ListLeasesRequest::default(), async |request| leases.list(request).await).await
    }

    pub async fn prepare(&self, request: v1::PrepareRequest) -> Result<v1::TxnResponse, Status> {
        let mut two_phase = self.two_phase.clone();
        let answer = self.bounded(request, async |request| two_phase.prepare(request).await).await;
        answer.inspect(|done| self.note_durable(done.position))
    }

    /// Commits a prepared transaction, or else rolls it back.
    pub async fn finish_prepared(
        &self,
        request: v1::FinishPreparedRequest,
        commit: bool,
    ) -> Result<v1::CommitResponse, Status> {
        let mut two_phase = self.two_phase.clone();
        let answer = match commit {
            true => self.bounded(request, async |request| two_phase.commit_prepared(request).await).await,
            false => self.bounded(request, async |request| two_phase.rollback_prepared(request).await).await,
        };
        answer.inspect(|done| self.note_durable(done.position))
    }

    pub async fn prepared(&self) -> Result<v1::ListPreparedResponse, Status> {
        let mut two_phase = self.two_phase.clone();
        self.bounded(v1::ListPreparedRequest {}, async |request| two_phase.list_prepared(request).await).await
    }

    pub async fn create_slot(&self, request: v1::CreateSlotRequest) -> Result<v1::CreateSlotResponse, Status> {
        let mut slots = self.slots.clone();
        self.bounded(request, async |request| slots.create_slot(request).await).await
    }

    pub async fn drop_slot(&self, request: v1::DropSlotRequest) -> Result<v1::DropSlotResponse, Status> {
        let mut slots = self.slots.clone();
        self.bounded(request, async |request| slots.drop_slot(request).await).await
    }

    pub async fn advance_slot(&self, request: v1::AdvanceSlotRequest) -> Result<v1::AdvanceSlotResponse, Status> {
        let mut slots = self.slots.clone();
        self.bounded(request, async |request| slots.advance_slot(request).await).await
    }

    /// The timeout holds only for the start of the stream.
    pub async fn consume(&self, request: v1::ConsumeRequest) -> Result<Streaming<v1::ConsumeResponse>, Status> {
        let started = tokio::time::timeout(self.timeout, self.slots.clone().consume(request)).await;
        started.map_err(|_| self.late())?.map(tonic::Response::into_inner)
    }

    /// The state of the standbys; only the primary answers.
    pub async fn replication(&self) -> Result<v1::ReplicationResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(v1::ReplicationRequest {}, async |request| cluster.replication(request).await).await
    }

    /// The commits that wait for standbys; only the primary answers.
    pub async fn waiting(&self) -> Result<v1::WaitingResponse, Status> {
        let mut cluster = self.cluster.clone();
        self.bounded(v1::WaitingRequest { limit: 0 }, async |request| cluster.waiting(request).await).await
    }

    /// Cancels waiting commits and returns their number.
    pub async fn cancel_waiting(&self, request: v1::CancelWaitingRequest) -> Result<u64, Status> {
        let mut cluster = self.cluster.clone();
        let answer = self.bounded(request, async |request| cluster.cancel_waiting(request).await).await;
        answer.map(|answer| answer.cancelled)
    }

    /// Returns all entries from `start` (inclusive) to `end` (exclusive), and the position at which they were read.
    pub async fn scan_at(
        &self,
        start: &[u8],
        end: &[u8],
        consistency: v1::Consistency,
    ) -> Result<(Vec<v1::Entry>, Position), Status> {
        let mut kv = self.kv.clone();
        let (start, end) = (start.to_vec().into(), end.to_vec().into());
        let request = v1::ScanRequest {
            start,
            end,
            limit: 0,
            options: Some(read_options(consistency)),
            ..v1::ScanRequest::default()
        };
        let all = async {
            let mut stream = kv.scan(self.request(request)).await?.into_inner();
            let (mut entries, mut position) = (Vec::new(), Position::default());
            while let Some(message) = stream.message().await? {
                position = message.read_position.map(Position::from).unwrap_or_default();
                entries.extend(entries_of(message)?);
            }
            Ok((entries, position))
        };
        tokio::time::timeout(self.timeout, all).await.unwrap_or_else(|_| Err(self.late()))
    }

    /// Returns at most `limit` entries from `start` (inclusive) to `end` (exclusive).
    pub async fn scan(&self, start: &[u8], end: &[u8], limit: u64) -> Result<Vec<v1::Entry>, Status> {
        let mut kv = self.kv.clone();
        let (start, end) = (start.to_vec().into(), end.to_vec().into());
        let options = Some(read_options(v1::Consistency::Eventual));
        let request = v1::ScanRequest { start, end, limit, options, ..v1::ScanRequest::default() };
        let page = async {
            let mut stream = kv.scan(request).await?.into_inner();
            let mut entries = Vec::new();
            while let Some(message) = stream.message().await? {
                entries.extend(entries_of(message)?);
            }
            Ok(entries)
        };
        tokio::time::timeout(self.timeout, page).await.unwrap_or_else(|_| Err(self.late()))
    }

    /// The pages of a scan, of which the client buffers hardly anything. The timeout holds only for the start of the stream.
    pub async fn unbuffered_scan(&self, request: v1::ScanRequest) -> Result<Streaming<v1::ScanResponse>, Status> {
        let started = tokio::time::timeout(self.timeout, self.unbuffered_kv.clone().scan(request)).await;
        started.map_err(|_| self.late())?.map(tonic::Response::into_inner)
    }

    pub async fn count(&self, request: v1::CountRequest) -> Result<v1::CountResponse, Status> {
        let mut kv = self.kv.clone();
        self.bounded(request, async |request| kv.count(request).await).await
    }

    async fn bounded<Q, A>(
        &self,
        message: Q,
        call: impl AsyncFnOnce(Request<Q>) -> Result<tonic::Response<A>, Status>,
    ) -> Result<A, Status> {
        let mut request = self.request(message);
        request.set_timeout(self.timeout);
        match tokio::time::timeout(self.timeout, call(request)).await {
            Ok(answer) => answer.map(tonic::Response::into_inner),
            Err(_) => Err(self.late()),
        }
    }

    fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        if !self.allows_forwarding {
            request.metadata_mut().insert(NO_FORWARD_HEADER, MetadataValue::from_static("1"));
        }
        request
    }

    fn note_durable(&self, commit: Option<v1::Position>) {
        if let (Some(simulation), Some(commit)) = (&self.simulation, commit) {
            simulation.note_durable(commit.into());
        }
    }

    fn late(&self) -> Status {
        Status::new(Code::DeadlineExceeded, format!("no answer within {} ms", self.timeout.as_millis()))
    }
}

fn waits_for_flushes(level: v1::Durability) -> bool {
    matches!(level, v1::Durability::On | v1::Durability::RemoteApply)
}

pub fn read_options(consistency: v1::Consistency) -> v1::ReadOptions {
    v1::ReadOptions { consistency: consistency.into(), ..v1::ReadOptions::default() }
}

/// Creates a commit request that puts one key at level `on`.
pub fn put_request(request_id: [u8; 16], key: &[u8], value: &[u8]) -> v1::CommitRequest {
    let put = v1::Put { key: key.to_vec().into(), value: value.to_vec().into() };
    v1::CommitRequest {
        request_id: request_id.to_vec().into(),
        operations: vec![v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }],
        preconditions: Vec::new(),
        durability: v1::Durability::On.into(),
    }
}

pub fn random_request_id() -> [u8; 16] {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}

/// Returns the error details of the server; `None` if the error comes from the transport.
pub fn refusal(status: &Status) -> Option<RpcError> {
    RpcError::from_status(status)
}

pub fn entries_of(page: v1::ScanResponse) -> Result<Vec<v1::Entry>, Status> {
    page.entries.decode().map_err(|error| Status::internal(error.to_string()))
}
