//! Distributes reads that standbys may answer, too.
//!
//! Nodes take turns, but one whose data is unreadable or suspect comes last.
//! The status of the cluster tells which nodes stream; it is refreshed in the background at most once
//! per [`ROSTER_AGE_MAX`] while such reads are made. A node that fails, refuses, or does not answer within the attempt
//! timeout is avoided for [`AVOID_TIME`], and the next node is asked, until the deadline of the read. If all nodes are
//! being avoided, they are asked anyway. An attempt without an answer is never cancelled, because a large value may take
//! long on a slow connection: the first answer counts.
//!
//! A member is reached at the address where it answered its status request, because its advertised address may not be
//! reachable from here. Next come the given endpoints at which no node answered, and last the advertised addresses of
//! members that never answered.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use understudy_api::v1::{self, MemberRole, MemberState};
use understudy_types::WatchExt;

use crate::error::{Error, misuse, two_clusters};
use crate::kv::read::ReadPreference;
use crate::options::{EndpointError, Options};
use crate::transport::call::Attempt;
use crate::transport::locate::{CLOSED, Locator};
use crate::transport::route::missing_position;
use progress::ReadRounds;
pub(crate) use progress::ReadTarget;

/// The pause before the nodes are tried again after none of them answered the read.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a node is avoided after a failure.
const AVOID_TIME: Duration = Duration::from_secs(1);
/// The age at which the list of nodes is refreshed.
const ROSTER_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a learnt address at which no node answered is not asked for its status again; its name may not resolve
/// here. The given endpoints are always asked.
const POLL_PAUSE: Duration = Duration::from_secs(5);

/// A node that answers reads.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reader {
    name: String,
    /// The advertised address.
    advertised: String,
    is_primary: bool,
    trust: v1::DataTrust,
}

/// The nodes that answer reads, as one node reported them.
#[derive(Debug, Clone, Default)]
struct Roster {
    /// How often the client had moved to another cluster when this was made.
    moves: u64,
    /// `None` before the first refresh.
    asked_at: Option<Instant>,
    readers: Vec<Reader>,
    /// The addresses at which a node answered during the last refresh.
    answered: BTreeSet<String>,
    /// The addresses of delayed standbys. They are not asked even if no other node is known to answer reads.
    delayed: BTreeSet<String>,
}

impl Roster {
    fn is_known(&self, moves: u64) -> bool {
        self.asked_at.is_some() && self.moves >= moves
    }

    fn of(status: &v1::StatusResponse) -> Vec<Reader> {
        let answers = |member: &&v1::MemberStatus| match member.role() {
            MemberRole::Primary => member.state() == MemberState::Running,
            MemberRole::Standby => member.state() == MemberState::Streaming,
            MemberRole::Witness | MemberRole::Unspecified => false,
        };
        let reader = |member: &v1::MemberStatus| Reader {
            name: member.name.clone(),
            advertised: member.address.clone(),
            is_primary: member.role() == MemberRole::Primary,
            trust: member.trust(),
        };
        status.members.iter().filter(answers).map(reader).collect()
    }
}

/// The results of one refresh so far.
#[derive(Debug, Default)]
struct Survey {
    /// How often the client had moved to another cluster when this was made.
    moves: u64,
    asked: BTreeSet<String>,
    /// The addresses at which a node answered.
    answered: BTreeSet<String>,
    /// The addresses without an answer.
    silent: BTreeSet<String>,
    /// See [`Roster::delayed`].
    delayed: BTreeSet<String>,
    /// The names of the nodes that answered, in lower case.
    names: BTreeSet<String>,
    /// The most reliable status.
    best: Option<v1::StatusResponse>,
}

impl Survey {
    fn note(&mut self, address: String, status: v1::StatusResponse) {
        for member in status.members.iter().filter(|member| member.apply_delay.is_some()) {
            self.delayed.insert(member.address.clone());
            self.delayed.extend((member.name == status.answered_by).then(|| address.clone()));
        }
        self.answered.insert(address);
        self.names.insert(status.answered_by.to_ascii_lowercase());
        // The status of the primary is preferred: it knows best which nodes stream.
        let rank = |status: &v1::StatusResponse| (status.recovery.is_none(), status.timeline, is_from_primary(status));
        if self.best.as_ref().is_none_or(|best| rank(best) <= rank(&status)) {
            self.best = Some(status);
        }
    }

    /// Whether further answers are unlikely to change the list. This is so when a primary, of timeline `timeline` or
    /// later, reported which nodes stream, all of these have answered, and no given endpoint is still to answer.
    fn is_conclusive(&self, seeds: &[String], timeline: u32) -> bool {
        let Some(best) = &self.best else { return false };
        let readers = Roster::of(best);
        let has_answered = |reader: &Reader| self.names.contains(&reader.name.to_ascii_lowercase());
        let is_settled = |seed: &String| self.answered.contains(seed) || self.silent.contains(seed);
        is_from_primary(best)
            && best.timeline >= timeline
            && !readers.is_empty()
            && readers.iter().all(has_answered)
            && seeds.iter().all(is_settled)
    }
}

/// Whether the status comes from a node that reports itself as the primary.
fn is_from_primary(status: &v1::StatusResponse) -> bool {
    !status.primary.is_empty() && status.primary.eq_ignore_ascii_case(&status.answered_by)
}

/// Shared by all reads of a client.
pub(crate) struct Spread {
    turn: AtomicUsize,
    roster: watch::Sender<Roster>,
    refreshing: AtomicBool,
    /// The addresses that are being avoided, and until when.
    avoided: Mutex<BTreeMap<String, Instant>>,
    /// The learnt addresses that are not asked for their status, and until when.
    paused_polls: Mutex<BTreeMap<String, Instant>>,
}

impl Default for Spread {
    fn default() -> Self {
        Self {
            turn: AtomicUsize::new(0),
            roster: watch::Sender::new(Roster::default()),
            refreshing: AtomicBool::new(false),
            avoided: Mutex::default(),
            paused_polls: Mutex::default(),
        }
    }
}

impl Spread {
    /// Calls `send` for one node after the other, until a node answers or finally refuses, or the deadline has passed.
    pub(crate) async fn read<T, F>(
        self: &Arc<Self>,
        locator: &Arc<Locator>,
        options: &Options,
        preference: ReadPreference,
        wanted: ReadTarget,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(&str, Duration) -> Result<Attempt<T>, EndpointError>,
    {
        let began = Instant::now();
        let deadline = began + options.deadline;
        let mut attempts = FuturesUnordered::new();
        let mut progress = ReadRounds::new(wanted);
        let mut next_at = Instant::now();
        loop {
            if locator.is_closed() {
                return Err(misuse(CLOSED).into());
            }
            if Instant::now() >= next_at {
                if progress.left.is_empty() {
                    progress.begin_round(self.candidates(locator, options, preference).await);
                    let moves = locator.moves();
                    // The list may just have shown a second cluster.
                    if let Some(conflict) = locator.conflict(deadline).await {
                        return Err(two_clusters(conflict).into());
                    }
                    if moves != locator.moves() {
                        progress.left.clear();
                        continue;
                    }
                }
                if let Some(address) = progress.left.pop_front() {
                    let answer = send(&address, deadline.saturating_duration_since(Instant::now()))?;
                    progress.waiting.push(address.clone());
                    attempts.push(async move { (address, answer.await) });
                }
                next_at = Instant::now() + options.attempt_timeout;
            }
            tokio::select! {
                biased;
                Some((address, answer)) = attempts.next(), if !attempts.is_empty() => {
                    let status = match answer {
                        Ok(value) => return Ok(value),
                        Err(status) => status,
                    };
                    let is_latest = progress.waiting.last() == Some(&address);
                    progress.note_failure(&address, &status)?;
                    if let Some(why) = missing_position(progress.last_refusal.as_ref(), began)
                        && self.is_primary(locator, &address)
                    {
                        return Err(Error::unavailable(format!("{address}: {why}"), progress.last_refusal));
                    }
                    if is_latest {
                        let pause = PAUSE.max(progress.retry_after.unwrap_or_default());
                        next_at = Instant::now() + if progress.left.is_empty() { pause } else { Duration::ZERO };
                    }
                    tracing::debug!(address, why = progress.why(), "a node did not answer the read");
                    self.avoid(address);
                    if progress.is_unreachable() && locator.fails_if_unreachable() {
                        return Err(progress.into_error());
                    }
                }
                () = sleep_until(next_at.min(deadline)) => {
                    if let Some(address) = progress.waiting.last() {
                        self.avoid(address.clone());
                    }
                }
            }
            if Instant::now() >= deadline {
                return Err(progress.into_error());
            }
        }
    }

    fn is_primary(&self, locator: &Locator, address: &str) -> bool {
        let primary = self.roster.with(|roster| roster.readers.iter().find(|reader| reader.is_primary).cloned());
        primary.and_then(|primary| locator.reached(&primary.name)).is_some_and(|reached| reached == address)
    }

    pub(crate) fn avoid(&self, address: String) {
        let now = Instant::now();
        let mut avoided = self.avoided.lock();
        avoided.retain(|_, until| *until > now);
        avoided.insert(address, now + AVOID_TIME);
    }

    /// The addresses to try, in this order.
    async fn candidates(
        self: &Arc<Self>,
        locator: &Arc<Locator>,
        options: &Options,
        preference: ReadPreference,
    ) -> Vec<String> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let seeds = locator.nodes.seeds();
        if preference == ReadPreference::Endpoints && seeds.len() == 1 {
            return seeds.to_vec();
        }

        let Roster { readers, answered, delayed, .. } = self.roster(locator, options).await;
        let seeds: Vec<String> = seeds.iter().filter(|seed| !locator.passes_over(seed)).cloned().collect();
        if preference == ReadPreference::Endpoints && !seeds.is_empty() {
            return rotated(seeds, turn);
        }
        if readers.is_empty() {
            let is_usable = |address: &String| !delayed.contains(address) && !locator.passes_over(address);
            return rotated(locator.nodes.addresses().into_iter().filter(is_usable).collect(), turn);
        }

        let (first, last): (Vec<Reader>, Vec<Reader>) = readers.into_iter().partition(|reader| match preference {
            ReadPreference::PreferStandby => !reader.is_primary,
            ReadPreference::Primary => reader.is_primary,
            ReadPreference::Any | ReadPreference::Endpoints => true,
        });
        let mut readers: Vec<Reader> = rotated(first, turn).into_iter().chain(rotated(last, turn)).collect();
        readers.sort_by_key(|reader| {
            let is_asked_for = reader.is_primary && preference == ReadPreference::Primary;
            (!is_asked_for, reader.trust)
        });

        let (mut order, mut unreached) = (Vec::new(), Vec::new());
        for reader in readers {
            match locator.reached(&reader.name) {
                Some(address) => order.push(address),
                None => unreached.push(reader.advertised),
            }
        }
        let seeds = seeds.iter().filter(|seed| !answered.contains(*seed) && !delayed.contains(*seed));
        order.extend(seeds.cloned().chain(unreached));
        let mut seen = BTreeSet::new();
        order.retain(|address| locator.nodes.may_use(address) && seen.insert(address.clone()));
        if order.is_empty() {
            order = rotated(locator.nodes.seeds().to_vec(), turn);
        }
        let now = Instant::now();
        let avoided = self.avoided.lock();
        // The sort is stable: avoided addresses move to the end and keep their order.
        order.sort_by_key(|address| avoided.get(address).is_some_and(|until| *until > now));
        order
    }

    async fn roster(self: &Arc<Self>, locator: &Arc<Locator>, options: &Options) -> Roster {
        let mut roster = self.roster.subscribe();
        let moves = locator.moves();
        self.refresh_if_due(locator);
        if !roster.with(|roster| roster.is_known(moves)) {
            // The first read in a cluster waits for the list, and continues without it if no node answers in time.
            let known = timeout(options.attempt_timeout, roster.wait_for(|roster| roster.is_known(moves))).await;
            tracing::trace!(known = known.is_ok(), "waited for the list of nodes that answer reads");
        }

        let roster = roster.get();
        if roster.is_known(moves) { roster } else { Roster::default() }
    }

    pub(crate) fn refresh_if_due(self: &Arc<Self>, locator: &Arc<Locator>) {
        let moves = locator.moves();
        let is_fresh = self
            .roster
            .with(|roster| roster.is_known(moves) && roster.asked_at.is_some_and(|at| at.elapsed() < ROSTER_AGE_MAX));
        if !is_fresh && !self.refreshing.swap(true, Ordering::AcqRel) {
            let (spread, locator) = (Arc::clone(self), Arc::clone(locator));
            tokio::spawn(async move { spread.refresh(&locator).await });
        }
    }

    /// Requests the status of all nodes, including those that are learnt from the answers, and uses the most reliable
    /// one of the latest timeline. Slow nodes are waited for. Otherwise the client would never stop using a primary
    /// that was cut off and replaced: such a node answers first and sees only itself. While there is no list yet, reads
    /// wait for this refresh, so a status that is unlikely to change is published before the refresh ends.
    async fn refresh(&self, locator: &Locator) {
        let mut round = FuturesUnordered::new();
        let mut survey = Survey::default();
        loop {
            let moves = locator.moves();
            if survey.moves != moves {
                survey = Survey { moves, ..Survey::default() };
                round.clear();
            }
            let is_awaited = !self.roster.with(|roster| roster.is_known(moves));
            if is_awaited && survey.is_conclusive(locator.nodes.seeds(), locator.timeline()) {
                self.publish(&survey);
            }

            for address in locator.nodes.addresses() {
                if !self.is_poll_paused(locator, &address) && survey.asked.insert(address.clone()) {
                    round.push(locator.fetch_status(address));
                }
            }
            let Some((address, answer)) = round.next().await else { break };
            match answer {
                Some(status) if locator.learn(&address, &status) => survey.note(address, status),
                Some(_) => drop(survey.answered.insert(address)),
                None => drop(survey.silent.insert(address)),
            }
        }
        self.pause_polls(survey.silent.iter().filter(|address| !locator.nodes.seeds().contains(address)));
        self.publish(&survey);
        self.refreshing.store(false, Ordering::Release);
    }

    fn publish(&self, survey: &Survey) {
        self.roster.send_modify(|roster| {
            if roster.moves != survey.moves {
                *roster = Roster { moves: survey.moves, ..Roster::default() };
            }
            roster.asked_at = Some(Instant::now());
            roster.answered.clone_from(&survey.answered);
            if let Some(status) = &survey.best {
                roster.readers = Roster::of(status);
                roster.delayed.clone_from(&survey.delayed);
            }
        });
    }

    fn is_poll_paused(&self, locator: &Locator, address: &String) -> bool {
        let paused_polls = self.paused_polls.lock();
        let is_given = locator.nodes.seeds().contains(address);
        !is_given && paused_polls.get(address).is_some_and(|until| *until > Instant::now())
    }

    fn pause_polls<'a>(&self, addresses: impl Iterator<Item = &'a String>) {
        let now = Instant::now();
        let mut paused_polls = self.paused_polls.lock();
        paused_polls.retain(|_, until| *until > now);
        paused_polls.extend(addresses.map(|address| (address.clone(), now + POLL_PAUSE)));
    }
}

fn rotated<T>(mut items: Vec<T>, turn: usize) -> Vec<T> {
    if !items.is_empty() {
        let middle = turn % items.len();
        items.rotate_left(middle);
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_stream_or_are_the_primary_answer_reads() {
        let member = |address: &str, role: MemberRole, state: MemberState| v1::MemberStatus {
            address: address.to_owned(),
            role: role.into(),
            state: state.into(),
            ..v1::MemberStatus::default()
        };
        let status = v1::StatusResponse {
            members: vec![
                member("a:1", MemberRole::Primary, MemberState::Running),
                member("b:1", MemberRole::Standby, MemberState::Streaming),
                member("c:1", MemberRole::Standby, MemberState::Catchup),
                member("d:1", MemberRole::Standby, MemberState::Unreachable),
                member("e:1", MemberRole::Witness, MemberState::Running),
                member("f:1", MemberRole::Standby, MemberState::StaysOut),
                member("g:1", MemberRole::Standby, MemberState::Delayed),
            ],
            ..v1::StatusResponse::default()
        };
        let readers: Vec<String> = Roster::of(&status).into_iter().map(|reader| reader.advertised).collect();
        assert_eq!(readers, ["a:1", "b:1"]);
    }

    #[test]
    fn a_delayed_standby_is_known_by_both_of_its_addresses() {
        let member = |name: &str, apply_delay| v1::MemberStatus {
            name: name.to_owned(),
            address: format!("{name}:1"),
            apply_delay,
            ..v1::MemberStatus::default()
        };
        let mut survey = Survey::default();
        for name in ["a", "b"] {
            let members = vec![member("a", None), member("b", Duration::from_secs(1).try_into().ok())];
            let status = v1::StatusResponse { members, answered_by: name.to_owned(), ..v1::StatusResponse::default() };
            survey.note(format!("to-{name}:1"), status);
        }
        assert_eq!(Vec::from_iter(survey.delayed), ["b:1", "to-b:1"]);
    }

    #[test]
    fn nodes_take_turns() {
        assert_eq!(rotated(vec![1, 2, 3], 4), [2, 3, 1]);
        assert_eq!(rotated(Vec::<u8>::new(), 4), Vec::<u8>::new());
    }
}
