//! Changes of the members, each with a fault meanwhile. They follow `docs/operate/members.md`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep, timeout};

use super::{MEMBERS_TIMEOUT, POLL, Round};
use crate::cluster::WAIT_MAX;
use crate::network::other_peer_address;
use crate::node_client::{NodeClient, put_request, random_request_id};
use crate::view::member;

/// With these settings, the values below make all nodes remove their first WAL.
const LITTLE_WAL: [(&str, &str); 3] =
    [("wal_keep_size", "0"), ("max_slot_wal_keep_size", "0"), ("max_wal_size", "2MiB")];
/// With these, they keep the WAL that a slot needs, and a seed must bring it along.
const WAL_FOR_SLOTS: [(&str, &str); 3] =
    [("wal_keep_size", "0"), ("history_retention", "1s"), ("max_wal_size", "2MiB")];
const VALUES: usize = 6;
const VALUE_BYTES: usize = 400_000;
/// How long a fault waits for a seed to begin.
const SEED_WAIT: Duration = Duration::from_secs(5);
const SEED_POLL: Duration = Duration::from_millis(5);
/// The possible times from the first request to the fault, so that it meets every step of a change.
const DELAYS_MS: [u64; 6] = [0, 0, 20, 50, 120, 400];
/// The same from the start of a node that replaces a member itself, which first has to fall silent.
const SELF_REPLACE_DELAYS_MS: [u64; 8] = [0, 500, 1_000, 1_100, 1_250, 1_600, 2_200, 3_300];
/// The same for a swap, which is a join, an election and a removal.
const SWAP_DELAYS_MS: [u64; 12] = [0, 20, 60, 120, 200, 300, 400, 550, 700, 900, 1_200, 1_600];
const AUTOMATIC: [&str; 2] = ["--auto-join", "--auto-replace"];

/// What the operator asks of the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Replace,
    /// Nothing: the empty node asks, and the operator waits until the member does not have this id any more.
    SelfReplace(u64),
    SetAddress,
    Remove,
    Add,
    GiveVote,
    TakeVote,
    /// A switchover of the sole voter to this spare.
    Swap,
}

/// When the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Never,
    DuringRequest,
    DuringSeed,
}

impl Round<'_> {
    /// Two voters cannot replace each other, because a majority is needed.
    pub(super) fn replaceable(&self) -> Vec<String> {
        let cluster = &self.scenario.cluster;
        if cluster.voters().len() > 2 { cluster.expected() } else { self.plan.non_voters.clone() }
    }

    /// Replaces or moves a node, or removes and adds it. The cluster must be settled, so that another node has every
    /// acknowledged commit.
    pub(super) async fn change_a_member(&mut self) -> Result<()> {
        let names = self.replaceable();
        let name = self.random.pick(&names.iter().collect::<Vec<_>>());
        let (change, needs_seed) = (self.random.pick(&[0, 1, 1, 2, 2]), self.random.pick(&[true, false, false]));
        let mut moment = Moment::DuringRequest;
        if change != 0 && needs_seed && self.scenario.cluster.with_data().contains(name) {
            self.remove_old_wal().await?;
            moment = Moment::DuringSeed;
        }
        self.newcomers = vec![name.clone()];
        match change {
            0 => self.move_member(name).await?,
            1 => self.replace_member(name, moment).await?,
            _ => self.remove_and_add_member(name, moment).await?,
        }
        self.settle().await
    }

    /// Gives a vote and takes it again, does the opposite, or swaps the roles of a sole voter and its spare twice.
    pub(super) async fn move_a_vote(&mut self) -> Result<()> {
        let spare = self.plan.non_voters[0].clone();
        let voters = self.scenario.cluster.voters();
        let standby = self.random.pick(&self.scenario.cluster.voters_with_data().iter().collect::<Vec<_>>()).clone();
        let steps = match (voters.len(), self.random.pick(&[true, true, false])) {
            (1, true) => [(Request::Swap, &spare), (Request::Swap, &standby)],
            (2.., false) => [(Request::TakeVote, &standby), (Request::GiveVote, &standby)],
            _ => [(Request::GiveVote, &spare), (Request::TakeVote, &spare)],
        };

        let changing = steps[0].1;
        self.extra_voter = (*changing == spare).then(|| spare.clone());
        for (request, name) in steps {
            let mut moment = Moment::DuringRequest;
            loop {
                self.newcomers = vec![changing.clone()];
                self.ask(request, name, moment).await?;
                self.settle().await?;
                // A fault may take a swap back.
                if request != Request::Swap || self.scenario.primary().await? == *name {
                    break;
                }
                moment = Moment::Never;
            }
        }
        self.extra_voter = None;
        Ok(())
    }

    async fn move_member(&mut self, name: &str) -> Result<()> {
        self.kill(name).await?;
        self.change_address(name);
        self.scenario.cluster.start_node(name)?;
        self.ask(Request::SetAddress, name, Moment::DuringRequest).await
    }

    async fn replace_member(&mut self, name: &str, moment: Moment) -> Result<()> {
        let old = node_id(&self.scenario.cluster.client(name, MEMBERS_TIMEOUT), name).await;
        self.kill(name).await?;
        let way = self.random.pick(&[0, 1, 2, 2]);
        if way == 0 {
            self.change_address(name);
        }
        if !self.scenario.cluster.launch(name).arguments.iter().any(|argument| argument == "--initial-cluster") {
            self.let_join(name);
        }
        if let (2, Some(old)) = (way, old) {
            return self.let_replace_itself(name, old, moment).await;
        }
        self.start_empty(name)?;
        self.ask(Request::Replace, name, moment).await
    }

    async fn let_replace_itself(&mut self, name: &str, old: u64, moment: Moment) -> Result<()> {
        self.scenario.cluster.launch_mut(name).arguments.extend(AUTOMATIC.map(str::to_owned));
        self.start_empty(name)?;
        self.ask(Request::SelfReplace(old), name, moment).await?;

        // Later changes of this member are those of an operator.
        self.scenario.cluster.launch_mut(name).arguments.retain(|argument| !AUTOMATIC.contains(&argument.as_str()));
        Ok(())
    }

    async fn remove_and_add_member(&mut self, name: &str, moment: Moment) -> Result<()> {
        let (removal, addition) = match self.random.pick(&[true, true, false]) && moment == Moment::DuringRequest {
            true => (moment, Moment::Never),
            false => (Moment::Never, moment),
        };
        self.leaving = Some(name.to_owned());
        // A spare that commits need is not removed while it runs.
        if self.random.pick(&[true, false]) || self.plan.sync_spare == Some("required") {
            self.kill(name).await?;
        }
        self.ask(Request::Remove, name, removal).await?;
        if self.scenario.cluster.is_running(name) {
            self.kill(name).await?;
        }
        self.leaving = None;
        for flag in ["--initial-cluster", "--join"] {
            self.scenario.cluster.launch_mut(name).remove_flag(flag);
        }
        self.start_empty(name)?;
        self.ask(Request::Add, name, addition).await
    }

    /// Repeats the request until it succeeds, and checks meanwhile that clients can write.
    async fn ask(&mut self, request: Request, name: &str, moment: Moment) -> Result<()> {
        let cluster = &self.scenario.cluster;
        let others: Vec<NodeClient> = self.others(name).map(|other| cluster.client(&other, MEMBERS_TIMEOUT)).collect();
        let (node, address) = (cluster.client(name, MEMBERS_TIMEOUT), cluster.peer_address(name).to_owned());
        let mut targets = self.targets().await;
        if self.random.pick(&[true, false]) {
            targets.sort_by_key(|target| target.name != name);
        }
        let delays_ms: &[u64] = match request {
            Request::SelfReplace(_) => &SELF_REPLACE_DELAYS_MS,
            Request::Swap => &SWAP_DELAYS_MS,
            Request::Replace
            | Request::SetAddress
            | Request::Remove
            | Request::Add
            | Request::GiveVote
            | Request::TakeVote => &DELAYS_MS,
        };
        let delay = Duration::from_millis(self.random.pick(delays_ms));
        println!("{}  members {}: {name} at {address}", self.time_of_day(), request.name());
        self.report.count(request.name());
        let is_done = AtomicBool::new(false);
        let asking = async {
            let outcome = request.repeat(&others, name, &address).await;
            is_done.store(true, Ordering::Relaxed);
            outcome
        };
        let meanwhile = async {
            if moment == Moment::DuringRequest {
                sleep(delay).await;
            } else if moment == Moment::DuringSeed && timeout(SEED_WAIT, wait_for_seed(&node, name)).await.is_ok() {
                self.report.count("seed");
            }
            if moment != Moment::Never {
                self.begin_fault_at(&targets).await?;
                self.heal_first()?;
            }
            while !is_done.load(Ordering::Relaxed) {
                self.keep_checking(POLL).await?;
            }
            anyhow::Ok(())
        };
        let (asked, meanwhile) = tokio::join!(asking, meanwhile);
        meanwhile.and(asked)
    }

    /// Afterwards an empty node needs a seed, unless the primary has changed meanwhile.
    async fn remove_old_wal(&mut self) -> Result<()> {
        let primary = self.scenario.cluster.client(&self.scenario.primary().await?, MEMBERS_TIMEOUT);
        let mut value = vec![0; VALUE_BYTES];
        getrandom::fill(&mut value).map_err(|error| anyhow::anyhow!("{error}"))?;
        self.large_bytes += VALUES * VALUE_BYTES;
        let writing = async {
            primary
                .set_settings(if (self.plan.seed / 11).is_multiple_of(2) { &LITTLE_WAL } else { &WAL_FOR_SLOTS })
                .await?;
            for number in 0..VALUES {
                primary.commit(put_request(random_request_id(), format!("large/{number}").as_bytes(), &value)).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = writing.await {
            tracing::info!(%error, "the nodes may keep their old wal");
        }
        self.settle().await
    }

    fn others(&self, name: &str) -> impl Iterator<Item = String> {
        self.scenario.cluster.expected().into_iter().filter(move |other| other != name)
    }

    /// At its next start, the node asks the others at their present addresses.
    pub(super) fn let_join(&mut self, name: &str) {
        let addresses: Vec<&str> = self.others(name).map(|other| self.scenario.cluster.peer_address(&other)).collect();
        let addresses = addresses.join(",");
        self.scenario.cluster.launch_mut(name).set_flag("--join", &addresses);
    }

    fn change_address(&mut self, name: &str) {
        let cluster = &mut self.scenario.cluster;
        cluster.set_peer_address(name, other_peer_address(cluster.peer_address(name)));
        cluster.launch_mut(name).remove_flag("--initial-cluster");
    }

    pub(super) async fn kill(&mut self, name: &str) -> Result<()> {
        self.scenario.cluster.kill9(name)?;
        self.last_change = self.scenario.workload.recorder.now();
        // A simulated node ends with the next step of time.
        sleep(POLL).await;
        Ok(())
    }

    fn start_empty(&mut self, name: &str) -> Result<()> {
        self.scenario.cluster.empty(name)?;
        self.scenario.cluster.start_node(name)
    }
}

impl Request {
    fn name(self) -> &'static str {
        match self {
            Self::Replace => "replace",
            Self::SelfReplace(_) => "self-replace",
            Self::SetAddress => "set-address",
            Self::Remove => "remove",
            Self::Add => "add",
            Self::GiveVote => "give-vote",
            Self::TakeVote => "take-vote",
            Self::Swap => "swap",
        }
    }

    async fn repeat(self, others: &[NodeClient], name: &str, address: &str) -> Result<()> {
        let began = Instant::now();
        for other in others.iter().cycle() {
            // With the refusal that means that only the answer to an earlier request was lost.
            let (outcome, done) = match self {
                Self::Replace => (other.replace_member_at(name, address).await.map(drop), Some("still runs with its")),
                Self::SelfReplace(old) => match node_id(other, name).await {
                    Some(id) if id != old => break,
                    Some(_) | None => (Err(tonic::Status::unavailable("the empty node still waits")), None),
                },
                Self::SetAddress => (other.set_member_address(name, address).await.map(drop), None),
                Self::Remove => (other.remove_member(name).await.map(drop), Some("is not a member")),
                Self::Add => (other.add_member(address).await.map(drop), Some("member already")),
                Self::GiveVote => (other.set_vote(name, true).await.map(drop), None),
                Self::TakeVote => {
                    let outcome = other.set_vote(name, false).await.map(drop);
                    if outcome.as_ref().is_err_and(|refusal| refusal.message().contains("is the primary")) {
                        other.failover("").await.ok();
                    }
                    // The settings of the round may need this member, and then it keeps its vote.
                    (outcome, Some("add another node first"))
                }
                Self::Swap if other.status().await.is_ok_and(|status| status.primary == name) => break,
                Self::Swap => (other.switchover(name).await.map(drop), None),
            };
            let Err(refusal) = outcome else { break };
            if done.is_some_and(|done| refusal.message().contains(done)) {
                break;
            }
            ensure!(began.elapsed() < WAIT_MAX, "members {} fails for {name}: {refusal}", self.name());
            sleep(POLL).await;
        }
        Ok(())
    }
}

/// The id that the member `name` has as far as `node` knows.
async fn node_id(node: &NodeClient, name: &str) -> Option<u64> {
    let status = node.status().await.ok()?;
    u64::from_str_radix(&member(&status, name)?.node_id, 16).ok()
}

async fn wait_for_seed(node: &NodeClient, name: &str) {
    while !node.status().await.is_ok_and(|status| member(&status, name).is_some_and(|member| member.seed.is_some())) {
        sleep(SEED_POLL).await;
    }
}
