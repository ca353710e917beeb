//! Asks a majority of voters whether this node is still the primary (INV-LINEAR): the task around
//! [`understudy_rules::confirm::Confirmation`].
//!
//! The task starts a round every [`BEAT_INTERVAL`]. If a read waits and no round for reads is running, it starts one
//! immediately. Reads that arrive during this round share the next one. In each round, a beat goes to every other node,
//! with the number in [`Outgoing::round`], and the answers return as [`Answer`]s. After a majority has confirmed a
//! round, the reads that waited for it continue, and the engine may acknowledge commits until `primary_timeout` after
//! the round was *sent*.
//!
//! With `linearizable_reads = lease`, each round also asks for a lease ([`understudy_rules::read_lease`]). A read first
//! determines its position and then checks [`Confirmer::holds_lease`]. Before this node seals, it drops the lease
//! directly, not by a message to the task, so that the lease is gone immediately.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use understudy_engine::{Clock, Engine};
use understudy_rules::confirm::Confirmation;
use understudy_rules::read_lease::counted_until_ms;
use understudy_rules::settings::Settings;
use understudy_types::{NodeId, TimelineId, WatchExt};

use crate::mesh::freshness::{Confirmed, boot_ms};
use crate::mesh::{Answer, BEAT_INTERVAL, Outgoing};

/// The number of requests that wait to be taken by the task.
const REQUESTS_MAX: usize = 4096;

/// The number of reads that wait for the next round. It is reached only while no majority answers.
const WAITING_MAX: usize = 65_536;

/// Why a read was not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unconfirmed {
    #[error("this node is not the primary of timeline {0}")]
    NotPrimary(TimelineId),
    #[error("{WAITING_MAX} reads are already waiting for a majority")]
    TooManyWaiting,
}

/// The claim of this node to be the primary.
pub struct Claim {
    /// The timeline that this node opened.
    pub timeline: TimelineId,
    pub voters: BTreeSet<NodeId>,
    /// The task sets until when the engine may acknowledge commits.
    pub engine: Engine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaseTerms {
    /// Zero disables leases.
    wanted_ms: u64,
    /// The part of a lease that is not used, because clocks may run at different rates.
    margin_percent: u64,
}

/// The lease of this primary.
#[derive(Debug, Clone, Copy, Default)]
struct Lease {
    timeline: TimelineId,
    /// By [`boot_ms`]; `None` without a lease.
    until_ms: Option<u64>,
    /// Leases for this timeline and older ones are void, even if answers still arrive.
    dropped: TimelineId,
}

impl Lease {
    fn holds(&self, timeline: TimelineId, now_ms: u64) -> bool {
        self.timeline == timeline && timeline > self.dropped && self.until_ms.is_some_and(|until_ms| now_ms < until_ms)
    }
}

enum Order {
    Confirm { timeline: TimelineId, done: oneshot::Sender<Result<(), Unconfirmed>> },
    Claim(Option<Box<Claim>>),
    SetVoters { voters: BTreeSet<NodeId>, done: oneshot::Sender<()> },
}

/// A handle to the task.
#[derive(Clone)]
pub struct Confirmer {
    orders: mpsc::Sender<Order>,
    /// By [`boot_ms`].
    confirmed_until_ms: watch::Receiver<Option<u64>>,
    primary_timeout: watch::Sender<Duration>,
    terms: watch::Sender<LeaseTerms>,
    lease: watch::Sender<Lease>,
    clock: Arc<dyn Clock>,
}

impl Confirmer {
    /// Starts the task. It runs until `stop` is cancelled.
    pub fn spawn(
        me: NodeId,
        outgoing: watch::Sender<Outgoing>,
        answers: mpsc::Receiver<Answer>,
        fresh: watch::Sender<Option<Confirmed>>,
        clock: Arc<dyn Clock>,
        stop: CancellationToken,
    ) -> Self {
        let (orders, queue) = mpsc::channel(REQUESTS_MAX);
        let (confirmed, confirmed_until_ms) = watch::channel(None);
        let default = Duration::from_millis(Settings::default().primary_timeout_ms);
        let (primary_timeout, timeout) = watch::channel(default);
        let (terms, terms_seen) = watch::channel(LeaseTerms { wanted_ms: 0, margin_percent: 100 });
        let lease = watch::Sender::new(Lease::default());
        let task = Task {
            me,
            outgoing,
            answers,
            queue,
            confirmed,
            fresh,
            primary: None,
            timeout,
            terms: terms_seen,
            lease: lease.clone(),
            began_ms: boot_ms(&*clock),
            clock: Arc::clone(&clock),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = task.run() => {}
            }
        });
        Self { orders, confirmed_until_ms, primary_timeout, terms, lease, clock }
    }

    /// Waits until a majority of voters has confirmed, after the start of this call, that it has not sealed a timeline
    /// newer than `timeline`. Waits without limit while no majority answers, so the caller needs a deadline.
    pub async fn confirm(&self, timeline: TimelineId) -> Result<(), Unconfirmed> {
        let (done, outcome) = oneshot::channel();
        if self.orders.send(Order::Confirm { timeline, done }).await.is_err() {
            return Err(Unconfirmed::NotPrimary(timeline));
        }
        outcome.await.unwrap_or(Err(Unconfirmed::NotPrimary(timeline)))
    }

    /// Sets how long after a confirmed round the primary may acknowledge commits. Takes effect within one beat.
    pub fn set_primary_timeout(&self, timeout: Duration) {
        self.primary_timeout.send_if_modified(|present| std::mem::replace(present, timeout) != timeout);
    }

    /// Sets the length of the leases to ask for, and the part of it that is not used. A length of zero disables leases,
    /// including granted ones. Takes effect within one beat.
    pub fn set_lease(&self, wanted_ms: u64, margin_percent: u64) {
        let terms = LeaseTerms { wanted_ms, margin_percent };
        self.terms.send_if_modified(|present| std::mem::replace(present, terms) != terms);
    }

    /// Whether this primary holds a lease for `timeline`. If so, no newer primary has acknowledged anything yet.
    pub fn holds_lease(&self, timeline: TimelineId) -> bool {
        self.lease.get().holds(timeline, boot_ms(&*self.clock))
    }

    /// Voids all leases for `timeline` and older ones before it returns.
    pub fn drop_lease(&self, timeline: TimelineId) {
        self.lease.send_modify(|lease| lease.dropped = lease.dropped.max(timeline));
    }

    /// Sets or withdraws this node's claim to be the primary.
    pub async fn claim(&self, claim: Option<Claim>) {
        if self.orders.send(Order::Claim(claim.map(Box::new))).await.is_err() {
            tracing::debug!("the confirmer has stopped");
        }
    }

    /// Changes the voters. Returns after the task counts majorities among the new ones.
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) {
        let (done, taken) = oneshot::channel();
        let sent = self.orders.send(Order::SetVoters { voters, done }).await;
        if sent.is_err() || taken.await.is_err() {
            tracing::debug!("the confirmer has stopped");
        }
    }

    /// Whether a majority has confirmed this primary recently enough for it to acknowledge commits.
    pub fn is_confirmed(&self) -> bool {
        self.confirmed_until_ms.get().is_some_and(|until_ms| boot_ms(&*self.clock) < until_ms)
    }
}

struct Primary {
    claim: Claim,
    confirmation: Confirmation,
    /// The value that the engine has.
    engine_until_ms: Option<u64>,
    /// The round that was started for reads and is not confirmed yet.
    in_flight: Option<u64>,
    /// The reads that wait for this round.
    covered: Vec<oneshot::Sender<Result<(), Unconfirmed>>>,
    /// The reads that arrived after it was started. They wait for the next one.
    waiting: Vec<oneshot::Sender<Result<(), Unconfirmed>>>,
}

struct Task {
    me: NodeId,
    outgoing: watch::Sender<Outgoing>,
    answers: mpsc::Receiver<Answer>,
    queue: mpsc::Receiver<Order>,
    confirmed: watch::Sender<Option<u64>>,
    /// The last confirmation, from which standbys derive the age of their data.
    fresh: watch::Sender<Option<Confirmed>>,
    primary: Option<Primary>,
    timeout: watch::Receiver<Duration>,
    terms: watch::Receiver<LeaseTerms>,
    lease: watch::Sender<Lease>,
    /// The start of the clock that [`Confirmation`] uses, by [`boot_ms`].
    began_ms: u64,
    clock: Arc<dyn Clock>,
}

impl Task {
    async fn run(mut self) {
        let mut beat = tokio::time::interval(BEAT_INTERVAL);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = beat.tick() => {
                    self.remove_cancelled_reads();
                    self.start_round();
                    self.advance();
                }
                order = self.queue.recv() => match order {
                    Some(order) => self.handle(order),
                    None => return,
                },
                answer = self.answers.recv() => match answer {
                    Some(answer) => self.receive(answer),
                    None => return,
                },
            }
        }
    }

    /// This clock continues while the machine is suspended.
    fn now_ms(&self) -> u64 {
        boot_ms(&*self.clock).saturating_sub(self.began_ms)
    }

    /// Starts a round of beats. Every node sends beats, but only the primary counts confirmations.
    fn start_round(&mut self) -> u64 {
        let now = self.now_ms();
        let lease_ms = self.primary.as_ref().map_or(0, |_| self.terms.get().wanted_ms);
        let confirmation = self.primary.as_mut().map(|primary| &mut primary.confirmation);
        let mut round = 0;
        // The round gets its number and starts in one atomic step, because the agent also increases the number. If a
        // number were used twice, the answer to an old beat could confirm a new read.
        self.outgoing.send_modify(|outgoing| {
            outgoing.round += 1;
            outgoing.lease_ms = lease_ms;
            round = outgoing.round;
            if let Some(confirmation) = confirmation {
                confirmation.start_round(round, now);
            }
        });
        round
    }

    /// Removes reads whose callers no longer wait.
    fn remove_cancelled_reads(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.covered.retain(|done| !done.is_closed());
            primary.waiting.retain(|done| !done.is_closed());
        }
    }

    fn handle(&mut self, order: Order) {
        match order {
            Order::Confirm { timeline, done } => {
                let Some(primary) = self.primary.as_mut().filter(|primary| primary.claim.timeline == timeline) else {
                    reply(done, Err(Unconfirmed::NotPrimary(timeline)));
                    return;
                };
                if primary.waiting.len() >= WAITING_MAX {
                    reply(done, Err(Unconfirmed::TooManyWaiting));
                    return;
                }
                primary.waiting.push(done);
                self.advance();
            }
            Order::Claim(claim) => self.set_claim(claim.map(|claim| *claim)),
            Order::SetVoters { voters, done } => {
                if let Some(primary) = &mut self.primary {
                    primary.claim.voters.clone_from(&voters);
                    primary.confirmation.set_voters(voters);
                }
                self.advance();
                if done.send(()).is_err() {
                    tracing::trace!("the agent no longer waits for the change of the voters");
                }
            }
        }
    }

    fn set_claim(&mut self, claim: Option<Claim>) {
        if let Some(former) = self.primary.take() {
            let same = claim.as_ref().is_some_and(|claim| claim.timeline == former.claim.timeline);
            if !same {
                former.claim.engine.set_confirmed_until(None);
            }
            for done in former.covered.into_iter().chain(former.waiting) {
                reply(done, Err(Unconfirmed::NotPrimary(former.claim.timeline)));
            }
        }
        let timeline = claim.as_ref().map_or(TimelineId::NONE, |claim| claim.timeline);
        self.outgoing.send_modify(|outgoing| outgoing.confirm_timeline = timeline);
        self.confirmed.send_replace(None);
        self.fresh.send_replace(None);
        publish_lease(&self.lease, timeline, None);
        self.primary = claim.map(|claim| Primary {
            confirmation: Confirmation::new(self.me, claim.timeline, claim.voters.clone()),
            claim,
            engine_until_ms: None,
            in_flight: None,
            covered: Vec::new(),
            waiting: Vec::new(),
        });
        self.start_round();
        self.advance();
    }

    fn receive(&mut self, answer: Answer) {
        if let Some(primary) = &mut self.primary
            && primary.claim.timeline == answer.timeline
        {
            primary.confirmation.on_reply(answer.from, answer.round, answer.confirmed);
            let margin_percent = self.terms.get().margin_percent;
            if let Some(until_ms) = counted_until_ms(answer.sent_at_ms, answer.lease_ms, margin_percent) {
                primary.confirmation.on_grant(answer.from, until_ms);
            }
            self.advance();
        }
    }

    /// Answers the reads whose round is confirmed, and starts a round for the waiting ones.
    fn advance(&mut self) {
        let leases = self.terms.get().wanted_ms > 0;
        let Some(primary) = &mut self.primary else { return };
        if !leases {
            primary.confirmation.forget_grants();
        }
        let (timeline, until_ms) = (primary.claim.timeline, primary.confirmation.leased_until_ms());
        publish_lease(&self.lease, timeline, until_ms.filter(|_| leases));
        let confirmed_round = primary.confirmation.confirmed_round();
        if primary.in_flight.is_some_and(|round| confirmed_round.is_some_and(|confirmed| confirmed >= round)) {
            primary.in_flight = None;
            for done in primary.covered.drain(..) {
                reply(done, Ok(()));
            }
        }
        let timeout_ms = u64::try_from(self.timeout.get().as_millis()).unwrap_or(u64::MAX);
        let until_ms = primary.confirmation.confirmed_until_ms(timeout_ms);
        if primary.engine_until_ms != until_ms {
            primary.engine_until_ms = until_ms;
            let until_ms = until_ms.map(|until_ms| until_ms.saturating_add(self.began_ms));
            self.confirmed.send_replace(until_ms);
            primary.claim.engine.set_confirmed_until(until_ms.map(Duration::from_millis));
            self.fresh.send_replace(primary.confirmation.confirmed_at_ms().map(|at_ms| Confirmed {
                timeline: primary.claim.timeline,
                at_ms: self.began_ms + at_ms,
                safe_lsn: primary.claim.engine.safe().get(),
            }));
        }
        if primary.in_flight.is_none() && !primary.waiting.is_empty() {
            primary.covered = std::mem::take(&mut primary.waiting);
            let round = self.start_round();
            if let Some(primary) = &mut self.primary {
                primary.in_flight = Some(round);
            }
            self.advance_if_confirmed();
        }
    }

    /// A single voter confirms its own round immediately.
    fn advance_if_confirmed(&mut self) {
        let is_confirmed = self.primary.as_ref().is_some_and(|primary| {
            let round = primary.confirmation.confirmed_round();
            primary.in_flight.is_some_and(|asked| round.is_some_and(|confirmed| confirmed >= asked))
        });
        if is_confirmed {
            self.advance();
        }
    }
}

fn publish_lease(lease: &watch::Sender<Lease>, timeline: TimelineId, until_ms: Option<u64>) {
    lease.send_if_modified(|lease| {
        let changed = (lease.timeline, lease.until_ms) != (timeline, until_ms);
        (lease.timeline, lease.until_ms) = (timeline, until_ms);
        changed
    });
}

fn reply(done: oneshot::Sender<Result<(), Unconfirmed>>, outcome: Result<(), Unconfirmed>) {
    if done.send(outcome).is_err() {
        tracing::trace!("the caller no longer waits for the confirmation");
    }
}
