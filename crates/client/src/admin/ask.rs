//! Sends an admin call to one node after the other, as its [`Plan`] says.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Response, Status};
use understudy_api::v1;

use super::PAUSE;
use super::plan::{Candidates, Plan, Repeat, TimeLimit};
use super::preferred::{ranked, why_silent};
use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;
use crate::transport::classify::{classify, denial};
use crate::transport::link::Link;

/// One pass over the candidates of a plan.
#[derive(Default)]
struct Round {
    /// These nodes are asked first, unless their status shows a cluster that the client passes over.
    unchecked: VecDeque<String>,
    /// A node without a status moves here from `unchecked`, because it may belong to a fenced cluster.
    remaining: VecDeque<String>,
    /// Why each node has not answered.
    whys: Vec<String>,
    /// Only for [`Candidates::Primary`].
    reports: Option<Reports>,
    /// The first refusal of the credentials that has not ended the call, because that node may be behind.
    denied: Option<ClientError>,
    /// The longest pause that a node has asked for.
    retry_after: Duration,
}

/// What the statuses tell about the primary.
enum Reports {
    /// No node has reported its status.
    Missing {
        why: String,
    },
    Received {
        not_writable_reason: String,
    },
}

impl Client {
    /// Returns the first answer to `request`. Each attempt passes a copy of it to `call`.
    pub(super) async fn ask<R: Clone, T, F>(
        &self,
        plan: Plan,
        request: R,
        call: impl Fn(Link, R) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.options().deadline;
        let mut why = format!("no answer within {:?}", self.options().deadline);
        loop {
            let mut round = self.begin_round(&plan.candidates).await?;
            let asking = self.ask_round(&mut round, &plan, deadline, |link| call(link, request.clone()));
            let answer = if plan.limit == TimeLimit::Deadline {
                timeout_at(deadline, asking).await.unwrap_or(Err(ClientError::Unavailable { why }))
            } else {
                asking.await
            };
            if let Some(answer) = answer? {
                return Ok(answer);
            }

            why = round.why();
            match round.pause(plan.repeat, self.options().wait_for_nodes)? {
                Some(pause) if Instant::now() + pause < deadline => sleep(pause).await,
                Some(_) | None => return Err(ClientError::Unavailable { why }),
            }
        }
    }

    /// Returns `None` if no node has answered, and fails if a failure ends the call.
    async fn ask_round<T, F>(
        &self,
        round: &mut Round,
        plan: &Plan,
        deadline: Instant,
        send: impl Fn(Link) -> F,
    ) -> Result<Option<T>, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        while let Some(address) = round.next_address(self).await {
            if plan.has_password {
                let is_private = self.nodes().credentials().check_private(&address);
                is_private.map_err(|status| ClientError::invalid(status.message()))?;
            }

            let link = self.nodes().link(&address)?;
            tokio::select! {
                biased;
                answer = send(link) => match answer {
                    Ok(answer) => return Ok(Some(answer.into_inner())),
                    Err(status) => round.note_failure(plan, &address, &status)?,
                },
                why = self.until_overdue(&address, plan.limit, deadline) => round.whys.push(why),
            }

            if matches!(plan.limit, TimeLimit::Attempt(_)) && Instant::now() >= deadline {
                break;
            }
        }
        Ok(None)
    }

    async fn begin_round(&self, candidates: &Candidates) -> Result<Round, ClientError> {
        Ok(match candidates {
            Candidates::OfLiveCluster(addresses) => Round { unchecked: addresses.clone().into(), ..Round::default() },
            Candidates::Exactly(addresses) => Round { remaining: addresses.clone().into(), ..Round::default() },
            Candidates::Primary => Round::of_primaries(self.try_status().await?),
        })
    }

    /// Returns the reason when the node at `address` has had its time for an attempt.
    async fn until_overdue(&self, address: &str, limit: TimeLimit, deadline: Instant) -> String {
        match limit {
            TimeLimit::Attempt(time) => {
                // A frozen standby may have used up the time, which must not keep the primary from answering.
                let left = deadline.saturating_duration_since(Instant::now()).max(self.options().attempt_timeout);
                sleep(time.min(left)).await;
                format!("{address} did not answer")
            }
            TimeLimit::WhileAlive => self.until_silent(address).await,
            TimeLimit::Deadline | TimeLimit::None => pending().await,
        }
    }
}

impl Round {
    /// First the nodes that report themselves as the primary, then the primaries that others report.
    fn of_primaries(answers: Vec<NodeAnswer<v1::StatusResponse>>) -> Self {
        let answers = ranked(answers);
        let mut statuses: Vec<_> =
            answers.iter().filter_map(|node| Some((&node.address, node.answer.as_ref().ok()?))).collect();
        statuses.sort_by_key(|(_, status)| status.primary != status.answered_by);

        let reports = match statuses.first() {
            Some((_, status)) => Reports::Received { not_writable_reason: status.not_writable_reason.clone() },
            None => Reports::Missing { why: why_silent(&answers) },
        };

        let mut remaining = VecDeque::new();
        for (address, status) in statuses {
            // The advertised address may not be reachable from here.
            let address = if status.primary == status.answered_by { address } else { &status.primary_address };
            if !address.is_empty() {
                remaining.push_back(address.clone());
            }
        }
        Self { remaining, reports: Some(reports), ..Self::default() }
    }

    async fn next_address(&mut self, client: &Client) -> Option<String> {
        while let Some(address) = self.unchecked.pop_front() {
            match client.reason_to_pass_over(&address).await {
                Ok(None) => return Some(address),
                Ok(Some(why)) => self.whys.push(format!("{address}: {why}")),
                Err(_) => self.remaining.push_back(address),
            }
        }
        self.remaining.pop_front()
    }

    /// Fails if the failure ends the call.
    fn note_failure(&mut self, plan: &Plan, address: &str, status: &Status) -> Result<(), ClientError> {
        if let Some(error) = (plan.final_error)(address, status) {
            return Err(error);
        }

        if self.denied.is_none() {
            self.denied = denial(address, status).map(ClientError::refused);
        }
        let failed = classify(status);
        self.retry_after = self.retry_after.max(failed.retry_after);
        self.whys.push(format!("{address}: {}", failed.why));
        Ok(())
    }

    /// Why the round has failed.
    fn why(&self) -> String {
        match &self.reports {
            None => self.whys.join("; "),
            Some(Reports::Missing { why }) => why.clone(),
            Some(Reports::Received { not_writable_reason: reason }) => {
                // The nodes know more than a failed connection shows.
                let last = self.whys.last().map_or("no node knows a primary", String::as_str);
                if last.contains(reason) { last.to_owned() } else { format!("{reason}; {last}") }
            }
        }
    }

    /// The pause before the next round; `None` if there is none. Fails after a denial, against which waiting does not help.
    fn pause(self, repeat: Repeat, wait_for_nodes: bool) -> Result<Option<Duration>, ClientError> {
        match (repeat, self.denied) {
            (Repeat::Never, _) => Ok(None),
            (Repeat::IfWanted | Repeat::WhileNodesAnswer, Some(denied)) => Err(denied),
            (Repeat::IfWanted, None) => {
                let is_wanted = wait_for_nodes || !self.retry_after.is_zero();
                Ok(is_wanted.then_some(self.retry_after.max(PAUSE)))
            }
            (Repeat::WhileNodesAnswer, None) => {
                let nodes_answer = matches!(self.reports, Some(Reports::Received { .. }));
                Ok((wait_for_nodes || nodes_answer).then_some(PAUSE))
            }
        }
    }
}
