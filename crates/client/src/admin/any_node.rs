//! Calls for operators that any node answers.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::SystemTime;

use tonic::Response;
use understudy_api::error::RpcError;
use understudy_api::status::is_from_leader;
use understudy_api::v1;
use understudy_api::v1::members_client::MembersClient;

use super::plan::Plan;
use super::preferred::{best_informed, ranked, reason_of_each};
use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;
use crate::transport::nodes::cluster;

/// The outcome of [`Client::try_failover`].
#[derive(Debug, Clone, PartialEq)]
pub enum FailoverAttempt {
    Done(v1::FailoverResponse),
    /// Nothing was changed, because acknowledged commits may be missing. `possible_loss` says for people what is known of them.
    NeedsConsent {
        possible_loss: String,
    },
}

impl Client {
    /// The settings of the cluster, and those of the server that answers, which is the first of the given endpoints
    /// that does. An empty `name` asks for all settings.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when there is no such setting, [`ClientError::Unavailable`] when no endpoint answers.
    pub async fn show_settings(&self, name: &str) -> Result<v1::ShowSettingsResponse, ClientError> {
        let request = v1::ShowSettingsRequest { name: name.to_owned(), ..Default::default() };
        let plan = Plan::any_of(self.nodes().seeds());
        self.ask(plan, request, async |link, request| cluster(link).show_settings(request).await).await
    }

    /// All settings, as the node at an address of [`Client::status`] knows them.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when that node does not answer.
    pub async fn show_settings_at(&self, address: &str) -> Result<v1::ShowSettingsResponse, ClientError> {
        let request = v1::ShowSettingsRequest::default();
        let plan = Plan::any_of([address]);
        self.ask(plan, request, async |link, request| cluster(link).show_settings(request).await).await
    }

    /// Asks that node whether it would accept these values, and could open their archive.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] for a refusal, [`ClientError::Unavailable`] for an obstacle that may pass.
    pub async fn check_settings_at(&self, address: &str, check: HashMap<String, String>) -> Result<(), ClientError> {
        let request = v1::ShowSettingsRequest { check, ..Default::default() };
        let plan = Plan::any_of([address]);
        self.ask(plan, request, async |link, request| cluster(link).show_settings(request).await).await.map(drop)
    }

    /// Changes settings of the cluster, all of them or none. A repeated change has no further effect, so the endpoints
    /// are tried one after the other.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when a name or a value is invalid; no setting was changed then. After
    /// [`ClientError::Unavailable`] the settings may have been changed.
    pub async fn set_settings(&self, request: v1::SetSettingsRequest) -> Result<v1::SetSettingsResponse, ClientError> {
        let plan = Plan::any_of(self.nodes().seeds());
        self.ask(plan, request, async |link, request| cluster(link).set_settings(request).await).await
    }

    /// Replaces a member that lost its data directory with the empty node at its peer address, or at `peer_address`.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the member cannot be replaced now, [`ClientError::Unavailable`] when no node did
    /// it.
    pub async fn replace_member(
        &self,
        name: impl Into<String>,
        peer_address: Option<String>,
    ) -> Result<v1::ReplaceMemberResponse, ClientError> {
        let request = v1::ReplaceMemberRequest { name: name.into(), peer_address: peer_address.unwrap_or_default() };
        let plan = Plan::any_of(self.nodes().addresses());
        self.ask(plan, request, async |link, request| cluster(link).replace_member(request).await).await
    }

    /// The last decisions of the cluster, oldest first; 0 for all that are kept.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node answers.
    pub async fn events(&self, limit: u32) -> Result<Vec<v1::Event>, ClientError> {
        let request = v1::EventsRequest { limit };
        let plan = Plan::any_of(self.nodes().addresses());
        let answer = self.ask(plan, request, async |link, request| cluster(link).events(request).await).await?;
        Ok(answer.events)
    }

    /// What keeps an election from ending, or which node would take over now.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node answers.
    pub async fn explain(&self) -> Result<v1::ExplainResponse, ClientError> {
        // The Raft leader runs the elections, so it is asked before the primary.
        let mut answers = ranked(self.status().await);
        answers.sort_by_key(|node| !node.answer.as_ref().is_ok_and(is_from_leader));

        let request = v1::ExplainRequest {};
        let plan = Plan::any_of(answers.into_iter().map(|node| node.address));
        self.ask(plan, request, async |link, request| cluster(link).explain(request).await).await
    }

    /// What is failing or could be safer, as the node that knows most finds it. The result is never `None`.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node answers.
    pub async fn doctor(&self) -> Result<Option<v1::DoctorResponse>, ClientError> {
        let plan = Plan::any_of(self.ranked_addresses().await);
        self.ask(plan, v1::DoctorRequest {}, async |link, request| cluster(link).doctor(request).await).await.map(Some)
    }

    /// Adds the empty node at this peer address, `host:port`. Returns its name.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the node cannot be added.
    pub async fn add_member(&self, peer_address: &str) -> Result<String, ClientError> {
        let request = v1::AddMemberRequest { peer_address: peer_address.to_owned() };
        let plan = Plan::any_of(self.nodes().addresses());
        let answer = self.ask(plan, request, async |link, request| cluster(link).add_member(request).await).await?;
        Ok(answer.name)
    }

    /// Removes a member for good. Returns the id of its node.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the cluster needs the member.
    pub async fn remove_member(&self, name: &str) -> Result<String, ClientError> {
        // This finds the other members. The only endpoint may lead to the one that leaves, which cannot remove itself.
        self.status().await;

        let request = v1::RemoveMemberRequest { name: name.to_owned() };
        let plan = Plan::any_of(self.nodes().addresses());
        let answer = self.ask(plan, request, async |link, request| cluster(link).remove_member(request).await).await?;
        Ok(answer.node_id)
    }

    /// Lets a new node add itself under the name of a removed member. Succeeds without effect for any other name.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the name is malformed, or its removal has not ended.
    pub async fn admit_member(&self, name: &str) -> Result<(), ClientError> {
        let request = v1::AdmitMemberRequest { name: name.to_owned() };
        let plan = Plan::any_of(self.nodes().addresses());
        self.ask(plan, request, async |link, request| MembersClient::new(link).admit(request).await).await.map(drop)
    }

    /// Gives a non-voter a vote, or takes the vote from a standby. Returns how many members vote then.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the member does not run, or the cluster needs its vote.
    pub async fn set_vote(&self, name: &str, votes: bool) -> Result<u32, ClientError> {
        let request = v1::SetVoteRequest { name: name.to_owned(), votes };
        let plan = Plan::any_of(self.nodes().addresses());
        let answer =
            self.ask(plan, request, async |link, request| MembersClient::new(link).set_vote(request).await).await?;
        Ok(answer.voters)
    }

    /// Raises the cluster version now. No member can go back to the release before afterwards.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when a member is down, or runs an old binary.
    pub async fn finish_upgrade(&self) -> Result<v1::FinishUpgradeResponse, ClientError> {
        let request = v1::FinishUpgradeRequest {};
        let plan = Plan::any_of(self.nodes().addresses());
        self.ask(plan, request, async |link, request| MembersClient::new(link).finish_upgrade(request).await).await
    }

    /// Tells the cluster that a stopped member will start again at another peer address, `host:port`.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when it still runs at the old one.
    pub async fn set_member_address(&self, name: &str, peer_address: &str) -> Result<(), ClientError> {
        let request = v1::SetMemberAddressRequest { name: name.to_owned(), peer_address: peer_address.to_owned() };
        let plan = Plan::any_of(self.nodes().addresses());
        self.ask(plan, request, async |link, request| cluster(link).set_member_address(request).await).await.map(drop)
    }

    /// Schedules a switchover to the node with this name, or else to the best standby. Without a time, cancels the scheduled
    /// one. Returns what is scheduled now, for people.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the node can never be the primary, the time is in the past, or there is nothing to
    /// cancel.
    pub async fn schedule_switchover(&self, to: Option<String>, at: Option<SystemTime>) -> Result<String, ClientError> {
        let request = v1::ScheduleSwitchoverRequest { to: to.unwrap_or_default(), at: at.map(Into::into) };
        let plan = Plan::any_of(self.nodes().addresses());
        let answer =
            self.ask(plan, request, async |link, request| cluster(link).schedule_switchover(request).await).await?;
        Ok(answer.scheduled)
    }

    /// Promotes another node without the help of the primary: the one with this name, or else the best one. With
    /// `allow_data_loss`, it goes on although acknowledged commits may be missing.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when this is not possible now, with the reason. Nothing was changed then.
    pub async fn failover(
        &self,
        to: Option<String>,
        allow_data_loss: bool,
    ) -> Result<v1::FailoverResponse, ClientError> {
        let request =
            v1::FailoverRequest { to: to.unwrap_or_default(), allow_data_loss, from_timeline: self.timeline().await? };
        let plan = Plan::any_of(self.nodes().addresses());
        self.ask(plan, request, async |link, request| cluster(link).failover(request).await).await
    }

    /// [`Self::failover`] without `allow_data_loss`, for a caller who wants to know what may be lost before accepting it.
    ///
    /// # Errors
    /// Those of [`Self::failover`], except the refusal that `allow_data_loss` would avoid.
    pub async fn try_failover(&self, to: Option<String>) -> Result<FailoverAttempt, ClientError> {
        let from_timeline = self.timeline().await?;
        let request = v1::FailoverRequest { to: to.unwrap_or_default(), allow_data_loss: false, from_timeline };
        let attempt = async |link, request| match cluster(link).failover(request).await {
            Ok(done) => Ok(done.map(FailoverAttempt::Done)),
            Err(status) => match RpcError::from_status(&status).as_ref().and_then(RpcError::possible_loss) {
                Some(loss) => Ok(Response::new(FailoverAttempt::NeedsConsent { possible_loss: loss.to_owned() })),
                None => Err(status),
            },
        };
        self.ask(Plan::any_of(self.nodes().addresses()), request, attempt).await
    }

    /// Stops the server with this name, or starts it again. Returns its address. A replaced server is named by its node id.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when no such server answers, or when it refuses.
    pub async fn stop(&self, name: &str, request: v1::StopRequest) -> Result<String, ClientError> {
        Ok(self.order_stop(name, request).await?.0)
    }

    pub(super) async fn order_stop(
        &self,
        name: &str,
        request: v1::StopRequest,
    ) -> Result<(String, v1::StopResponse), ClientError> {
        let address = address_of(&self.try_status().await?, name).map_err(ClientError::invalid)?;

        let plan = Plan::any_of([&address]);
        let answer = self.ask(plan, request, async |link, request| cluster(link).stop(request).await).await?;
        Ok((address, answer))
    }

    /// The latest timeline that any node knows.
    pub(super) async fn timeline(&self) -> Result<u32, ClientError> {
        if let Some(status) = best_informed(&self.status().await) {
            return Ok(status.timeline);
        }

        let request = v1::StatusRequest {};
        let plan = Plan::any_of(self.nodes().addresses());
        let answer = self.ask(plan, request, async |link, request| cluster(link).status(request).await).await?;
        Ok(answer.timeline)
    }
}

/// Finds the server with this name. One that was replaced may still run, and believe that it has its old name.
fn address_of(answers: &[NodeAnswer<v1::StatusResponse>], name: &str) -> Result<String, String> {
    let id_of = |status: &v1::StatusResponse, name: &str| {
        Some(status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name))?.node_id.clone())
    };
    let reasons = reason_of_each(answers);
    let tried = if reasons.is_empty() { String::new() } else { format!("; no status came from {reasons}") };
    let newest =
        best_informed(answers).ok_or_else(|| format!("no server named {name} answers; no other does either{tried}"))?;

    let mut servers: Vec<_> =
        answers.iter().filter_map(|node| Some((&node.address, node.answer.as_ref().ok()?))).collect();
    // A member comes before an empty server that waits for its place.
    servers.sort_by_key(|(_, status)| Reverse(status.generation));

    let mut others = Vec::new();
    for (address, status) in servers {
        let own = &status.answered_by;
        let replaced = id_of(status, own).filter(|id| id_of(newest, own).is_some_and(|member| member != *id));
        if replaced.as_ref().unwrap_or(own).eq_ignore_ascii_case(name) {
            return Ok(address.clone());
        }
        others.push(replaced.map_or_else(|| own.clone(), |id| format!("{id} (the replaced {own})")));
    }
    Err(format!("no server named {name} answers; these do: {}{tried}", others.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_server_is_found_only_by_its_id() {
        let answer = |address: &str, name: &str, generation, id_of_c: &str| {
            let c = v1::MemberStatus { name: "c".to_owned(), node_id: id_of_c.to_owned(), ..Default::default() };
            let status =
                v1::StatusResponse { answered_by: name.to_owned(), generation, members: vec![c], ..Default::default() };
            NodeAnswer { address: address.to_owned(), answer: Ok(status) }
        };
        let answers = [answer("old:1", "c", 5, "0c"), answer("a:1", "a", 9, "1c"), answer("new:1", "c", 9, "1c")];
        assert_eq!(address_of(&answers, "C").as_deref(), Ok("new:1"));
        assert_eq!(address_of(&answers, "0c").as_deref(), Ok("old:1"));
        let missing = address_of(&answers[..2], "c").expect_err("the new server is down");
        assert_eq!(missing, "no server named c answers; these do: a, 0c (the replaced c)");
    }
}
