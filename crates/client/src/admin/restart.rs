//! Stops and restarts servers, and waits for the outcome. A client does this because it outlives the servers.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use understudy_api::status::{describe, is_healthy, is_needed_spare, not_working, present_and_future_voters};
use understudy_api::v1;
use understudy_types::ClusterVersion;

use super::preferred::{StatusError, preferred_status, statuses};
use super::wait::Wait;
use crate::client::status::Census;
use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;

/// How long a restarted server may by default show no progress.
const RETURN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a rolling restart waits by default for a member that is not healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a stop or a restart was not completed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestartError {
    /// The server refused the order, or did not answer it.
    #[error(transparent)]
    Order(#[from] ClientError),
    #[error(transparent)]
    Status(#[from] StatusError),
    #[error("{name} is not a member of the cluster")]
    NoMember { name: String },
    /// The server was left running, because its restart could interrupt writes, or it would not return.
    #[error("{why}")]
    Unhealthy { why: String },
    #[error(
        "{name} is not back {timeout:?} after its restart; see its log and understudy status, and repeat the command afterwards"
    )]
    NotBack { name: String, timeout: Duration },
    #[error("{name} is still stopping; it ends when the open requests have ended")]
    StillStopping { name: String },
}

/// What is known about a server after [`Client::stop_and_wait`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    Ended,
    /// The server takes no new requests. It may still answer open ones, and there is no other node that could tell.
    Draining,
}

/// A server that works again after its restart.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restarted {
    pub name: String,
    /// In a rolling restart, this includes the wait for the other members to be healthy.
    pub took: Duration,
}

/// Restarts all members one after the other: standbys first, the primary last. Nothing happens between the calls of
/// [`RollingRestart::next`], so dropping it ends the restart.
///
/// ```no_run
/// # use understudy_client::{Client, RestartError};
/// # async fn example(client: Client) -> Result<(), RestartError> {
/// let mut rolling = client.rolling_restart(None).await?;
/// while let Some(server) = rolling.next().await? {
///     println!("{} is back, {} to go", server.name, rolling.remaining());
/// }
/// # Ok(())
/// # }
/// ```
pub struct RollingRestart {
    client: Client,
    names: VecDeque<String>,
    timeout: Option<Duration>,
    interruption: Option<String>,
}

impl RollingRestart {
    /// The number of servers that have not been restarted yet.
    pub fn remaining(&self) -> usize {
        self.names.len()
    }

    /// For people: during which restarts writes stop, because the cluster is too small. `None` if they go on.
    pub fn interruption(&self) -> Option<&str> {
        self.interruption.as_deref()
    }

    /// Waits until all voters are healthy, restarts the next one, and waits until it works again. Returns `None` after the last.
    ///
    /// # Errors
    /// As [`Client::restart`], and [`RestartError::Unhealthy`]. The next call tries the same server again.
    pub async fn next(&mut self) -> Result<Option<Restarted>, RestartError> {
        let Some(name) = self.names.front() else { return Ok(None) };
        let began = Instant::now();
        self.client.wait_until_healthy(self.timeout.unwrap_or(HEALTHY_TIMEOUT)).await?;
        let restarted = self.client.restart(name, self.timeout).await?;
        self.names.pop_front();
        Ok(Some(Restarted { took: began.elapsed(), ..restarted }))
    }
}

impl Client {
    /// Stops the server with this name, and waits until it no longer answers. With `force`, it stops even if writes depend on it.
    ///
    /// # Errors
    /// [`RestartError::Order`] when the server refuses, [`RestartError::StillStopping`] after `timeout`.
    pub async fn stop_and_wait(
        &self,
        name: &str,
        mode: v1::StopMode,
        force: bool,
        timeout: Duration,
    ) -> Result<Stopped, RestartError> {
        Ok(self.stop_with_answer(name, mode, force, timeout).await?.0)
    }

    /// [`Self::stop_and_wait`] with the answer of the server, which tells what it could not archive.
    ///
    /// # Errors
    /// Those of [`Self::stop_and_wait`].
    pub async fn stop_with_answer(
        &self,
        name: &str,
        mode: v1::StopMode,
        force: bool,
        timeout: Duration,
    ) -> Result<(Stopped, v1::StopResponse), RestartError> {
        let began = Instant::now();
        let is_smart = mode == v1::StopMode::Smart;
        let (address, answer) =
            self.order_stop(name, v1::StopRequest { mode: mode.into(), restart: false, force }).await?;

        let mut is_second_time = false;
        let stopped = self.wait_for_status(timeout.saturating_sub(began.elapsed()), |census| {
            let answers = census.answers;

            // A node that was busy for a moment answers the second time.
            let is_silent = !answers_at(name, &address, &answers);
            if is_silent && !is_second_time {
                is_second_time = true;
                return Ok(Wait::Unsure);
            }
            is_second_time = false;

            // In mode smart, the port is closed first.
            if !is_silent || (is_smart && is_heard(name, &answers)) {
                return Ok(Wait::NotYet(RestartError::StillStopping { name: name.to_owned() }));
            }
            let is_certain = !is_smart || statuses(&answers).next().is_some();
            Ok(Wait::Done(if is_certain { Stopped::Ended } else { Stopped::Draining }))
        });
        Ok((stopped.await?, answer))
    }

    /// Restarts the server with this name, and waits until the new process does the work of the old one: for `timeout`, by default
    /// until it has made no progress for 10 minutes. A primary first hands its role over.
    ///
    /// # Errors
    /// [`RestartError::Order`] when the server refuses, for example because it would not start again with its configuration.
    /// [`RestartError::NotBack`] after `timeout`.
    pub async fn restart(&self, name: &str, timeout: Option<Duration>) -> Result<Restarted, RestartError> {
        let began = Instant::now();
        let before = self.preferred_status().await?;
        let server = member(&before, name).ok_or_else(|| RestartError::NoMember { name: name.to_owned() })?;
        check_release(server)?;
        self.stop(name, v1::StopRequest { restart: true, ..v1::StopRequest::default() }).await?;

        let ordered = Instant::now();
        let mut allowed = timeout.unwrap_or(RETURN_TIMEOUT);
        let mut progress = ReturnProgress::default();
        self.wait_for_status(allowed, |census| {
            let status = preferred_of(census).unwrap_or_default();
            if is_back(name, &before, &status) {
                return Ok(Wait::Done(Restarted { name: name.to_owned(), took: began.elapsed() }));
            }

            if timeout.is_none() && member(&status, name).is_some_and(|member| progress.advance(member)) {
                allowed = Duration::from_secs(ordered.elapsed().as_secs()) + RETURN_TIMEOUT;
                return Ok(Wait::Progress);
            }
            Ok(Wait::NotYet(RestartError::NotBack { name: name.to_owned(), timeout: allowed }))
        })
        .await
    }

    /// Plans a restart of all members. `timeout` limits each wait: for the members to be healthy, by default 10 seconds, and for a
    /// server to return, by default 10 minutes without progress.
    ///
    /// # Errors
    /// [`RestartError::Status`] when the members cannot be listed, [`RestartError::Unhealthy`] when one of them would not return.
    pub async fn rolling_restart(&self, timeout: Option<Duration>) -> Result<RollingRestart, RestartError> {
        let status = self.preferred_status().await?;
        status.members.iter().try_for_each(check_release)?;
        Ok(RollingRestart {
            client: self.clone(),
            names: in_order(&status),
            timeout,
            interruption: interruption(&status),
        })
    }

    /// The status as the node that knows most reports it; see [`preferred_status`].
    ///
    /// # Errors
    /// When no node answers, or when the nodes belong to several clusters.
    pub async fn preferred_status(&self) -> Result<v1::StatusResponse, StatusError> {
        preferred_of(self.census().await)
    }

    /// Another member may have failed since the last restart, or may only need a moment.
    async fn wait_until_healthy(&self, timeout: Duration) -> Result<(), RestartError> {
        self.wait_for_status(timeout, |census| {
            let health = preferred_of(census).map_err(RestartError::from).and_then(|status| check_healthy(&status));
            Ok(health.map_or_else(Wait::NotYet, Wait::Done))
        })
        .await
    }
}

/// A server of an old release would restart as the new binary, which then ends beside the other old servers.
fn check_release(member: &v1::MemberStatus) -> Result<(), RestartError> {
    if member.newest_version == 0 {
        return Ok(());
    }
    let release = ClusterVersion::new(member.newest_version).check_peer(|| member.name.clone());
    release.map_err(|old| RestartError::Unhealthy { why: old.to_string() })
}

fn preferred_of(census: Census) -> Result<v1::StatusResponse, StatusError> {
    preferred_status(&census.admitted()?).cloned()
}

/// Behind a load balancer, another server takes over the address. `name` may be the id of a replaced server.
fn answers_at(name: &str, address: &str, answers: &[NodeAnswer<v1::StatusResponse>]) -> bool {
    let is_named = |status: &v1::StatusResponse| {
        let own = &status.answered_by;
        own.eq_ignore_ascii_case(name) || member(status, own).is_some_and(|it| it.node_id.eq_ignore_ascii_case(name))
    };
    answers.iter().any(|node| node.address == address && node.answer.as_ref().is_ok_and(is_named))
}

/// Whether another node still hears from the server.
fn is_heard(name: &str, answers: &[NodeAnswer<v1::StatusResponse>]) -> bool {
    statuses(answers)
        .filter_map(|status| member(status, name))
        .any(|member| member.state() != v1::MemberState::Unreachable)
}

/// The furthest that a restarted member has come. A seed that fails again and again therefore makes no progress.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct ReturnProgress {
    seeded_bytes: u64,
    apply_lsn: u64,
}

impl ReturnProgress {
    /// Returns whether the member has come further.
    fn advance(&mut self, member: &v1::MemberStatus) -> bool {
        let before = *self;
        if let Some(seed) = &member.seed {
            self.seeded_bytes = self.seeded_bytes.max(seed.bytes_done);
        }
        if member.state() == v1::MemberState::Catchup {
            self.apply_lsn = self.apply_lsn.max(member.apply_lsn);
        }
        *self != before
    }
}

fn member<'a>(status: &'a v1::StatusResponse, name: &str) -> Option<&'a v1::MemberStatus> {
    status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name))
}

/// Whether a new process does the work that the member did `before`.
fn is_back(name: &str, before: &v1::StatusResponse, now: &v1::StatusResponse) -> bool {
    let Some((old, new)) = member(before, name).zip(member(now, name)) else { return false };
    let listed = |status: &v1::StatusResponse| status.sync.as_ref().map_or(0, |sync| sync.members.len());
    // The member returns to the sync list unless another node has its place.
    let is_awaited = new.sync_state() == v1::SyncState::Potential && listed(now) < listed(before);
    outage(now).is_none() && new.incarnation != old.incarnation && is_healthy(new) && !is_awaited
}

/// A fenced cluster accepts no writes, however healthy its members are.
fn outage(status: &v1::StatusResponse) -> Option<String> {
    not_working(status).filter(|_| status.fenced.is_empty() || status.primary.is_empty())
}

fn check_healthy(status: &v1::StatusResponse) -> Result<(), RestartError> {
    let of_member = || {
        let member = present_and_future_voters(status).find(|member| !is_healthy(member))?;
        Some(format!(
            "{}; bring it back first, so that the restart of another node interrupts nothing",
            describe(member)
        ))
    };
    outage(status).or_else(of_member).map_or(Ok(()), |why| Err(RestartError::Unhealthy { why }))
}

fn interruption(status: &v1::StatusResponse) -> Option<String> {
    if status.recovery.is_some() {
        return None;
    }

    let voters = Vec::from_iter(present_and_future_voters(status));
    let mut text = match voters[..] {
        [only] => format!("writes stop while {} restarts, because it is the only voter", only.name),
        [_, _] => "writes stop while each of the two voters restarts, because they need both".to_owned(),
        _ => return None,
    };
    if let Some(spare) = status.members.iter().find(|member| is_needed_spare(status, member)) {
        text += &format!(", and commits wait while its spare {} restarts", spare.name);
    }
    Some(text)
}

/// All members in the order of a rolling restart. A non-voter that is down goes last, so that it holds up no other member.
fn in_order(status: &v1::StatusResponse) -> VecDeque<String> {
    let leader = status.raft.as_ref().map(|raft| raft.leader.as_str()).unwrap_or_default();
    let mut members: Vec<&v1::MemberStatus> = status.members.iter().collect();
    let is_down = |member: &v1::MemberStatus| member.non_voter && !is_healthy(member);
    members.sort_by_key(|member| (is_down(member), member.name == status.primary, member.name == leader, &member.name));
    members.into_iter().map(|member| member.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, state: v1::MemberState) -> v1::MemberStatus {
        v1::MemberStatus { name: name.to_owned(), state: state.into(), ..v1::MemberStatus::default() }
    }

    #[test]
    fn the_primary_is_restarted_last_and_only_if_all_are_healthy() {
        let standby = |name| member(name, v1::MemberState::Streaming);
        let mut status = v1::StatusResponse {
            writable: true,
            primary: "a".to_owned(),
            raft: Some(v1::RaftStatus { leader: "b".to_owned(), ..v1::RaftStatus::default() }),
            members: vec![member("a", v1::MemberState::Running), standby("b"), standby("c")],
            ..v1::StatusResponse::default()
        };
        assert_eq!(in_order(&status), ["c", "b", "a"]);
        check_healthy(&status).expect("all are healthy");
        status.members[2].state = v1::MemberState::Unreachable.into();
        assert!(check_healthy(&status).expect_err("refused").to_string().starts_with("c is unreachable"));
        (status.writable, status.not_writable_reason) = (false, "an election".to_owned());
        assert_eq!(
            check_healthy(&status).expect_err("refused").to_string(),
            "the cluster accepts no writes: an election"
        );
    }

    #[test]
    fn a_small_cluster_is_told_when_its_writes_stop() {
        let standby = |name| member(name, v1::MemberState::Streaming);
        let mut status = v1::StatusResponse { members: ["a", "b", "c"].map(standby).into(), ..Default::default() };
        assert_eq!(interruption(&status), None);

        status.members[2].non_voter = true;
        assert!(interruption(&status).unwrap().contains("each of the two voters"));

        status.members[1].non_voter = true;
        assert_eq!(interruption(&status).unwrap(), "writes stop while a restarts, because it is the only voter");

        status.members[1].set_sync_state(v1::SyncState::Sync);
        status.sync = Some(v1::SyncStatus { mode: v1::SyncMode::Required.into(), acks: 1, ..Default::default() });
        assert!(interruption(&status).unwrap().ends_with("commits wait while its spare b restarts"));
    }

    #[test]
    fn only_a_seed_or_a_catch_up_that_gets_further_is_progress() {
        let mut progress = ReturnProgress::default();
        let seeded = [5, 5, 2, 6].map(|bytes_done| {
            let seed = Some(v1::SeedStatus { bytes_done, ..v1::SeedStatus::default() });
            progress.advance(&v1::MemberStatus { seed, ..v1::MemberStatus::default() })
        });
        assert_eq!(seeded, [true, false, false, true]);

        let mut apply = |state, apply_lsn| progress.advance(&v1::MemberStatus { apply_lsn, ..member("b", state) });
        assert!(apply(v1::MemberState::Catchup, 1));
        assert!(!apply(v1::MemberState::Catchup, 1));
        assert!(!apply(v1::MemberState::Streaming, 2));
    }

    #[test]
    fn a_server_is_back_when_its_new_process_is_on_the_sync_list_again() {
        let status = |incarnation: &str, state, sync_state: v1::SyncState| {
            let (incarnation, is_listed) = (incarnation.to_owned(), sync_state == v1::SyncState::Quorum);
            let members = is_listed.then(|| "b".to_owned()).into_iter().collect();
            v1::StatusResponse {
                writable: true,
                sync: Some(v1::SyncStatus { members, ..v1::SyncStatus::default() }),
                members: vec![v1::MemberStatus { incarnation, sync_state: sync_state.into(), ..member("b", state) }],
                ..v1::StatusResponse::default()
            }
        };
        let (streaming, listed) = (v1::MemberState::Streaming, v1::SyncState::Quorum);
        let before = status("1", streaming, listed);
        assert!(!is_back("B", &before, &before));
        assert!(!is_back("B", &before, &status("2", v1::MemberState::Catchup, listed)));
        assert!(!is_back("B", &before, &status("2", streaming, v1::SyncState::Potential)));
        assert!(is_back("B", &before, &status("2", streaming, listed)));
    }
}
