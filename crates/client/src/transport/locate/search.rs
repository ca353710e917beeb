//! The search for the primary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_types::WatchExt;

use super::{Locator, Primary, stand_in};
use crate::transport::classify::{denial, describe, is_unreachable};
use crate::transport::link::Link;

/// The pause between two status requests to the same node during a search.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The shortest pause while the known primary may only be slow.
const SUSPECT_PAUSE_MIN: Duration = Duration::from_millis(15);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// After this time, a primary that does not accept writes is used, too: it may accept the commit at a lower level, and
/// otherwise its refusal states the exact reason.
const WRITABLE_WAIT: Duration = Duration::from_secs(1);
/// The capacity of the channel from the status loops to the task.
const ANSWERS_MAX: usize = 64;

/// The background task. It is aborted with the last handle of the client.
pub(crate) async fn run(locator: Arc<Locator>) {
    let mut reported = Reported::default();
    loop {
        locator.search.notified().await;
        // A call has asked during the previous search, which has answered its question.
        if locator.is_settled() {
            continue;
        }
        let known = || locator.view.with(|view| view.primary.is_some().then_some(view.epoch));
        let is_suspect = known();
        search(&locator, &mut reported, if is_suspect.is_some() { SUSPECT_PAUSE_MIN } else { PAUSE_MIN }).await;
        if is_suspect.is_some() && is_suspect == known() {
            locator.lock_timeout().note_needless_search(Instant::now());
        }
    }
}

/// What the nodes have reported so far.
#[derive(Debug, Default)]
struct Reported {
    /// The cluster to which `timeline` belongs.
    system_id: String,
    /// The latest timeline that any node reported.
    timeline: u32,
    /// The addresses that are accounted for: they answered, were reported as members, or cannot be reached. No primary
    /// is accepted before this includes all given endpoints, because one of them may belong to another cluster.
    seeds: BTreeSet<String>,
}

struct Answer {
    address: String,
    status: Result<v1::StatusResponse, NoStatus>,
}

/// A failed status request.
struct NoStatus {
    /// The failure says nothing to a call that began later, because the server may have started in between.
    asked_at: Instant,
    why: String,
    /// No server listens at the address.
    unreachable: bool,
    denied: Option<RpcError>,
}

/// The last answer at each address, which also shows whether a search is futile because the cluster does not admit this client.
#[derive(Default)]
struct LastAnswers {
    denied: BTreeMap<String, RpcError>,
    admitted: BTreeMap<String, v1::StatusResponse>,
}

impl LastAnswers {
    fn note(&mut self, Answer { address, status }: &Answer) {
        self.denied.remove(address);
        self.admitted.remove(address);
        match status {
            // A node that belongs to no cluster yet knows no users, and admits everybody.
            Ok(status) if status.system_id.is_empty() => {}
            Ok(status) => drop(self.admitted.insert(address.clone(), status.clone())),
            Err(failed) => self.denied.extend(failed.denied.clone().map(|denied| (address.clone(), denied))),
        }
    }

    /// Only the primary knows why it accepts no writes, so its status replaces that of a node which follows it.
    fn best_informed<'a>(&'a self, status: &'a v1::StatusResponse) -> &'a v1::StatusResponse {
        let mut members = self.admitted.values().filter(|other| other.system_id == status.system_id);
        let primary = members.find(|other| other.answered_by.eq_ignore_ascii_case(&status.primary));
        primary.filter(|primary| !primary.writable && primary.generation >= status.generation).unwrap_or(status)
    }

    /// The denial of the primary, or of any node if none tells who the primary is.
    fn decisive(&self) -> Option<&RpcError> {
        let Some(latest) = self.admitted.values().max_by_key(|status| (status.timeline, status.generation)) else {
            return self.denied.values().next();
        };
        let admits_elsewhere =
            self.admitted.values().any(|status| status.answered_by.eq_ignore_ascii_case(&latest.primary));
        self.denied.get(&latest.primary_address).filter(|_| !admits_elsewhere)
    }
}

/// Requests the status of all nodes until a primary is found. If one is known already, asks every node once for a newer
/// one.
async fn search(locator: &Arc<Locator>, reported: &mut Reported, pause_min: Duration) {
    let (answers, mut inbox) = mpsc::channel(ANSWERS_MAX);
    let mut probes = JoinSet::new();
    let mut probed = BTreeSet::new();
    let mut answered = BTreeSet::new();
    let mut absent = BTreeMap::new();
    let mut latest = LastAnswers::default();
    let began = Instant::now();
    loop {
        for address in locator.nodes.addresses() {
            if probed.insert(address.clone()) {
                match locator.nodes.cluster(&address) {
                    Ok(client) => {
                        probes.spawn(probe(Arc::clone(locator), client, address, answers.clone(), pause_min));
                    }
                    Err(error) => {
                        tracing::debug!(%error, "a known address cannot be used");
                        answered.insert(address);
                    }
                }
            }
        }
        let Some(answer) = inbox.recv().await else { return };
        latest.note(&answer);
        let Answer { address, status } = answer;
        absent.remove(&address);
        match status {
            Ok(status) => on_status(locator, reported, &latest, &address, &status, began.elapsed() >= WRITABLE_WAIT),
            Err(NoStatus { asked_at, why, unreachable, denied }) => {
                reported.seeds.insert(address.clone());
                if reported.timeline == 0 || latest.admitted.is_empty() {
                    locator.set_no_primary_reason(format!("{address}: {why}"));
                }
                if unreachable && denied.is_none() {
                    absent.insert(address.clone(), (asked_at, why));
                }
            }
        }
        if absent.len() == probed.len() {
            locator.note_unreachable(&absent);
        }
        answered.insert(address);
        if !locator.nodes.discovers() && answered.is_superset(&probed) && !locator.has_conflict() {
            stand_in::choose(locator, &latest.admitted);
        }
        let found = locator.view.with(|view| view.primary.is_some());
        if (found && answered.is_superset(&probed)) || locator.has_conflict() {
            return;
        }
        if let Some(denied) = latest.decisive().filter(|_| !found && answered.is_superset(&locator.nodes.addresses())) {
            return locator.note_denied(denied.clone());
        }
    }
}

/// Evaluates the status that one node reported.
fn on_status(
    locator: &Locator,
    reported: &mut Reported,
    latest: &LastAnswers,
    address: &str,
    status: &v1::StatusResponse,
    accepts_unwritable: bool,
) {
    reported.seeds.insert(address.to_owned());
    if !locator.learn(address, status) {
        return;
    }
    if !status.system_id.is_empty() && reported.system_id != status.system_id {
        reported.system_id.clone_from(&status.system_id);
        reported.timeline = 0;
    }

    if status.recovery.is_some() {
        locator.note_recovering(status);
        if locator.is_fenced() {
            // The members know better why there is no primary.
            return;
        }
    }
    reported.seeds.extend(status.members.iter().map(|member| member.address.clone()));
    reported.timeline = reported.timeline.max(status.timeline);
    let is_itself = !status.primary.is_empty() && status.primary.eq_ignore_ascii_case(&status.answered_by);
    if !is_itself && status.primary_address == address {
        locator.nodes.reconnect(address);
    }
    if !is_itself || status.timeline < reported.timeline || status.election.is_some() {
        locator.set_no_primary_reason(no_primary_reason(latest.best_informed(status)));
        return;
    }
    let all_seeds = locator.nodes.seeds().iter().all(|seed| reported.seeds.contains(seed));
    let present = locator.view.get().primary;
    let wanted = match &present {
        None => (status.writable && all_seeds) || accepts_unwritable,
        Some(primary) => status.timeline > primary.timeline,
    };
    if present.is_some_and(|primary| primary.address == address) {
        locator.note_primary_confirmed();
    }
    if wanted {
        let name = status.primary.clone();
        locator.found(Primary { name, address: address.to_owned(), timeline: status.timeline });
    } else if !status.writable {
        locator.set_no_primary_reason(no_primary_reason(status));
    }
}

pub(super) fn no_primary_reason(status: &v1::StatusResponse) -> String {
    let by = &status.answered_by;
    if status.recovery.is_some() {
        return status.not_writable_reason.clone();
    }
    if !status.fenced.is_empty() {
        return status.fenced.clone();
    }
    match &status.election {
        Some(election) if election.blocked.is_empty() => {
            format!("{by} reports an election for timeline {} ({})", election.timeline, election.reason)
        }
        Some(election) => {
            format!(
                "{by} reports that the election for timeline {} is blocked: {}",
                election.timeline, election.blocked
            )
        }
        None if status.primary.is_empty() && !status.not_writable_reason.is_empty() => {
            format!("{by} knows no primary yet: {}", status.not_writable_reason)
        }
        None if status.primary.is_empty() => format!("{by} reports that the cluster has no primary yet"),
        None if !status.not_writable_reason.is_empty() => {
            format!("{by} reports that primary {} accepts no writes: {}", status.primary, status.not_writable_reason)
        }
        None if status.primary.eq_ignore_ascii_case(by) => {
            format!("{by} was the primary of timeline {}, but there is a newer timeline", status.timeline)
        }
        None if status.relays => format!(
            "no answer from primary {} at {}; if it is running, leave that address out of the endpoints, so that {by} \
             passes requests on",
            status.primary, status.primary_address
        ),
        None => format!(
            "no answer from primary {} at {}; if it is running, list all nodes in the endpoints, or set \
             forward_to_primary=on",
            status.primary, status.primary_address
        ),
    }
}

async fn probe(
    locator: Arc<Locator>,
    mut client: v1::cluster_client::ClusterClient<Link>,
    address: String,
    answers: mpsc::Sender<Answer>,
    pause_min: Duration,
) {
    let began = Instant::now();
    loop {
        let asked_at = Instant::now();
        let status = match timeout(locator.status_timeout(), client.status(v1::StatusRequest {})).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(NoStatus {
                asked_at,
                why: describe(&status),
                unreachable: is_unreachable(&status),
                denied: denial(&address, &status),
            }),
            Err(_) => {
                let why = format!("no answer within {} ms", locator.status_timeout().as_millis());
                Err(NoStatus { asked_at, why, unreachable: false, denied: None })
            }
        };
        if answers.send(Answer { address: address.clone(), status }).await.is_err() {
            return;
        }
        sleep(pause_after(began.elapsed()).max(pause_min)).await;
        // The search then only waits for the first answers of slower nodes.
        while locator.is_settled() {
            sleep(PAUSE_MIN).await;
        }
        // The connection may have been given up.
        client = locator.nodes.cluster(&address).unwrap_or(client);
    }
}

/// A pause delays the first commit after a failover, so it is only a small part of the time that the search has taken.
fn pause_after(searched: Duration) -> Duration {
    (searched / 10).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(node: &str, primary: &str) -> Answer {
        let status = v1::StatusResponse {
            system_id: "1".to_owned(),
            answered_by: node.to_owned(),
            primary: primary.to_owned(),
            primary_address: primary.to_owned(),
            ..Default::default()
        };
        Answer { address: node.to_owned(), status: Ok(status) }
    }

    fn denied(node: &str) -> Answer {
        let failed = NoStatus {
            asked_at: Instant::now(),
            why: String::new(),
            unreachable: false,
            denied: Some(RpcError::invalid_argument(node)),
        };
        Answer { address: node.to_owned(), status: Err(failed) }
    }

    fn decisive<const N: usize>(answers: [Answer; N]) -> Option<String> {
        let mut latest = LastAnswers::default();
        answers.iter().for_each(|answer| latest.note(answer));
        latest.decisive().map(|denied| denied.message.clone())
    }

    #[test]
    fn pauses_add_little_to_a_quick_failover_and_spare_the_nodes_in_a_long_outage() {
        let pauses = [0, 80, 300, 60_000].map(|ms| pause_after(Duration::from_millis(ms)).as_millis());
        assert_eq!(pauses, [5, 8, 30, 50]);
    }

    #[test]
    fn only_the_last_answer_of_each_node_decides_whether_a_search_is_futile() {
        assert_eq!(decisive([denied("b"), admitted("c", "a")]), None, "a standby may be behind");
        assert_eq!(decisive([denied("a"), admitted("c", "a")]).as_deref(), Some("a"));
        assert_eq!(decisive([admitted("b", "a"), denied("b")]).as_deref(), Some("b"));
        assert_eq!(decisive([denied("a"), admitted("a", "a")]), None);
    }

    #[test]
    fn a_standby_does_not_hide_why_the_primary_accepts_no_writes() {
        let status = |by: &str, why: &str| v1::StatusResponse {
            system_id: "1".to_owned(),
            primary: "a".to_owned(),
            answered_by: by.to_owned(),
            not_writable_reason: why.to_owned(),
            ..Default::default()
        };
        let standby = status("b", "");
        let mut latest = LastAnswers::default();
        assert!(no_primary_reason(latest.best_informed(&standby)).contains("no answer from primary a"));
        assert!(!no_primary_reason(&v1::StatusResponse { relays: true, ..standby.clone() }).contains("forward_to"));

        latest.note(&Answer { address: "a:1".to_owned(), status: Ok(status("a", "too few standbys")) });
        assert!(no_primary_reason(latest.best_informed(&standby)).contains("too few standbys"));

        let newer = v1::StatusResponse { generation: 1, ..standby };
        assert_eq!(latest.best_informed(&newer), &newer);
    }
}
