//! The soak: runs real servers under one fault after another and checks that writes always resume.
//!
//! A run consists of rounds. Each round has a new cluster, random faults that its seed determines, and final checks:
//!
//! | module | what it contains |
//! |---|---|
//! | [`fault`] | the faults: how they are chosen, started and healed |
//! | [`flapping`] | a node that comes and goes |
//! | [`surroundings`] | the distances, links and disks of a simulated cluster |
//! | [`promises`] | checks what operators are told |
//! | [`alive`] | decides whether the cluster must accept writes during the current faults (INV-ALIVE) |
//! | [`operator`] | changes settings, moves the primary and restarts servers meanwhile |
//! | [`disks`] | disks that can be filled and frozen |
//! | [`mod@round`] | one round, from the start of the cluster to the final checks |
//!
//! Clients and checks are the same as in the other cluster tests ([`crate::scenario`]). The seed determines the faults
//! but not the scheduling of the processes: a failure may need several runs with the same seed to appear again.

pub mod alive;
pub mod disks;
pub mod fault;
pub mod flapping;
pub mod operator;
pub mod promises;
pub mod round;
pub mod surroundings;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::Parser;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use understudy_testkit::random::Random;

use self::disks::Disks;
use self::fault::Kind;
use self::round::Round;
use self::surroundings::Surroundings;
use crate::cluster::{self, Cluster};
use crate::network::Network;
use crate::node_client::random_request_id;
use crate::scenario::{SOME, Scenario};
use crate::workload::Load;

/// With default settings, writes must resume within this time.
const BOUND: Duration = Duration::from_secs(10);
/// With other settings, INV-ALIVE allows this time in addition to `primary_timeout`.
pub(crate) const BOUND_BEYOND_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum length of a round. The recorded history is kept in memory until the end of the round.
const ROUND_MAX: Duration = Duration::from_secs(300);
/// No new round starts if less time than this remains.
const ROUND_MIN: Duration = Duration::from_secs(30);
/// Longer than a failover, and short enough for the final checks to wait for it.
const APPLY_DELAY: &str = "4s";
/// The possible values of `primary_timeout` in a harsh round, unless its surroundings need more.
const TIMEOUTS_SECONDS: [u64; 5] = [1, 1, 1, 2, 6];
const SITES: [&str; 3] = ["east", "west", "north"];

#[derive(Debug, Clone, Parser)]
#[command(
    name = "cargo xtask soak",
    bin_name = "cargo xtask soak",
    about = "Runs real servers under random kills, freezes, network cuts and disk faults, and checks that writes always resume. Needs root",
    after_help = "Examples:\n  cargo xtask soak --minutes 60\n  cargo xtask soak --minutes 5 --seed 42\n  cargo xtask soak --minutes 10 --nodes 5 --faults kill,cut"
)]
pub struct Options {
    /// Duration of the run in minutes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub minutes: u32,
    /// Seed of the first round: determines its faults, number of nodes and settings; each later round adds 1 [default:
    /// random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Number of nodes, 3 to 5 [default: 3 and 5 in turn]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=5))]
    pub nodes: Option<u8>,
    /// Kinds of faults to use
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Kind::usual())]
    pub faults: Vec<Kind>,
    /// Pause of each client between two operations; a longer one leaves processor time for other work
    #[arg(long, value_name = "MS", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=200))]
    pub pause_ms: u64,
    /// Server binary [default: UNDERSTUDY_BIN, or the binary next to this program]
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
}

/// The parameters of a round.
#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub options: cluster::Options,
    /// Writes must resume within this time.
    pub bound: Duration,
    pub kinds: Vec<Kind>,
    /// Whether clients use any node, and let it forward their requests.
    pub any_node: bool,
    /// Whether one node is a delayed standby.
    pub is_delayed: bool,
    /// They join before the first fault.
    pub non_voters: Vec<String>,
    /// The `sync_mode` in which the first non-voter is a synchronous spare; `None` if it is not.
    pub sync_spare: Option<&'static str>,
    pub surroundings: Surroundings,
    /// See [`Plan::harsh`].
    pub is_harsh: bool,
    /// Whether a node comes and goes as long as there are faults.
    pub has_flapping_node: bool,
    /// Describes the number of nodes and the settings in the output.
    pub text: String,
    /// The clock of the servers' logs.
    pub time: fn() -> SystemTime,
}

/// The result of a run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub faults: BTreeMap<Kind, u32>,
    pub failovers: u32,
    /// Changes of the members, reverts, clones, pauses, losses of sites, and seeds during which a fault began.
    pub operations: BTreeMap<String, u32>,
    /// What the clients of [`crate::applications`] did, and the commits that a node forwarded.
    pub requests: BTreeMap<String, u64>,
    /// The longest time without a write during faults that the cluster must tolerate.
    pub longest_during: Duration,
    /// The longest time without a write while no fault was active.
    pub longest_after: Duration,
    /// Violated invariants, each with the command that repeats the round.
    pub violations: Vec<String>,
}

impl Report {
    fn count(&mut self, operation: &str) {
        *self.operations.entry(operation.to_owned()).or_default() += 1;
    }

    /// Adds the result of another run.
    pub fn add(&mut self, other: Report) {
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (operation, count) in other.operations {
            *self.operations.entry(operation).or_default() += count;
        }
        for (request, count) in other.requests {
            *self.requests.entry(request).or_default() += count;
        }
        self.failovers += other.failovers;
        self.longest_during = self.longest_during.max(other.longest_during);
        self.longest_after = self.longest_after.max(other.longest_after);
        self.violations.extend(other.violations);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { faults, failovers, operations, requests, longest_during, longest_after, violations } = self;
        let kinds =
            faults.iter().map(|(kind, count)| format!("{} {count}", kind.name())).collect::<Vec<_>>().join(", ");
        writeln!(f, "faults                 {} ({kinds})", faults.values().sum::<u32>())?;
        let names: Vec<String> = operations.iter().map(|(name, count)| format!("{name} {count}")).collect();
        writeln!(f, "operations             {} ({})", operations.values().sum::<u32>(), names.join(", "))?;
        let names: Vec<String> = requests.iter().map(|(name, count)| format!("{name} {count}")).collect();
        writeln!(f, "clients                {}", names.join(", "))?;
        writeln!(f, "failovers              {failovers}")?;
        writeln!(
            f,
            "longest write gap      {:.1} s during faults that the cluster must tolerate, {:.1} s without faults",
            longest_during.as_secs_f64(),
            longest_after.as_secs_f64()
        )?;
        write!(f, "violations             {}", violations.len())?;
        violations.iter().try_for_each(|violation| write!(f, "\n\n{violation}"))
    }
}

impl Plan {
    /// The seed determines whether the round has three or five nodes, whether another one joins them, whether one is a witness,
    /// a cascading or a delayed standby, the sites, and the settings.
    pub fn new(options: &Options, seed: u64) -> Plan {
        let nodes = options.nodes.unwrap_or(if seed.is_multiple_of(2) { 3 } else { 5 });
        let mut names: Vec<String> = (1..=nodes).map(|number| format!("n{number}")).collect();
        let joining: Vec<String> =
            if (seed / 3).is_multiple_of(3) { vec![format!("n{}", nodes + 1)] } else { Vec::new() };
        names.extend(joining.iter().cloned());
        let servers =
            cluster::Options { names, joining, binary: options.server.clone(), ..cluster::Options::default() };
        let has_defaults = (seed / 2).is_multiple_of(2) || nodes == 1;
        // Two nodes that commits may wait for cannot require a standby: one of them may fail.
        let is_delayed = (seed / 7).is_multiple_of(2) && (nodes >= 5 || (nodes == 3 && has_defaults));
        let (mut servers, bound, mut settings) = if has_defaults {
            match nodes == 3 && !is_delayed && servers.joining.is_empty() && (seed / 5).is_multiple_of(2) {
                true => (servers.node("n3", &["--witness"]), BOUND, "n3 is a witness".to_owned()),
                false => (servers, BOUND, "default settings".to_owned()),
            }
        } else {
            let (rule, timeout) = (format!("ANY {} (*)", nodes / 2), Duration::from_secs(2));
            let servers = servers.sync(&rule, "required").primary_timeout(timeout);
            let settings = format!("sync_mode = required, {rule}, primary_timeout = {} s", timeout.as_secs());
            (servers, timeout + BOUND_BEYOND_TIMEOUT, settings)
        };
        if nodes >= 5 && (seed / 4).is_multiple_of(2) {
            servers = servers.node("n5", &["--upstream", "n4"]);
            settings += ", n5 streams from n4";
        }
        if is_delayed {
            let name = if nodes == 3 { "n3" } else { "n5" };
            servers = servers.node(name, &["--recovery-min-apply-delay", APPLY_DELAY]);
            settings += &format!(", {name} is delayed by {APPLY_DELAY}");
        }
        if nodes > 3 || (nodes == 3 && seed % 7 < 3) {
            let per_site = if nodes > 3 || seed.is_multiple_of(7) { 2 } else { 1 };
            for (index, name) in servers.names.clone().iter().enumerate() {
                servers = servers.node(name, &["--site", SITES[index / per_site % SITES.len()]]);
            }
            settings += &format!(", sites of {per_site}");
        }
        if seed % 3 == 1 {
            servers = servers.adaptive_timeout();
            settings += ", adaptive_timeout = on";
        }
        // At least one of any three rounds in a row.
        let any_node = matches!(seed % 5, 1 | 4);
        if any_node {
            settings += ", clients at any node";
        }
        let kinds = options.faults.iter().copied().filter(|kind| nodes > 1 || kind.stops_nodes()).collect();
        let more = if servers.joining.is_empty() { "" } else { ", later one more" };
        let text = format!("{nodes} node{}{more}, {settings}", if nodes == 1 { "" } else { "s" });
        Plan {
            seed,
            options: servers,
            bound,
            kinds,
            any_node,
            is_delayed,
            non_voters: Vec::new(),
            sync_spare: None,
            surroundings: Surroundings::default(),
            is_harsh: false,
            has_flapping_node: false,
            text,
            time: SystemTime::now,
        }
    }

    /// Adds one or two non-voters. The second one may stream from the first. The first one of a sole voter is often synchronous.
    pub fn with_non_voters(mut self, random: &mut Random) -> Plan {
        let has_sites = self.options.node_arguments.values().flatten().any(|argument| argument == "--site");
        for name in ["r1", "r2"].into_iter().take(random.pick(&[1, 1, 2])) {
            self.options = self.options.non_voter(name);
            if has_sites {
                self.options = self.options.node(name, &["--site", random.pick(&SITES)]);
            }
            self.non_voters.push(name.to_owned());
        }

        if self.options.names.len() - self.options.joining.len() == 1 {
            self.kinds.extend(Kind::usual().into_iter().filter(|kind| !kind.stops_nodes()));
        }
        self.text += &format!(", with the non-voters {}", self.non_voters.join(" and "));
        if self.non_voters.len() > 1 && random.pick(&[true, false]) {
            self.options = self.options.node("r2", &["--upstream", "r1"]);
            self.text += " in a cascade";
        }

        // No other voter could join beside a synchronous spare.
        if self.options.names.len() == self.non_voters.len() + 1 {
            self.sync_spare = random.pick(&[None, Some("preferred"), Some("required"), Some("required")]);
        }
        if let Some(mode) = self.sync_spare {
            self.text += &format!(", r1 is synchronous in mode {mode}");
        }
        self
    }

    /// Adds surroundings, large commits, links that pass only small packets, sometimes a node that comes and goes, and the
    /// checks of [`promises`]. Only a simulation can provide the surroundings.
    pub fn harsh(mut self, random: &mut Random) -> Plan {
        self.is_harsh = true;
        self.surroundings = Surroundings::draw(random, &self.options.names);

        let timeout = Duration::from_secs(random.pick(&TIMEOUTS_SECONDS)).max(self.surroundings.primary_timeout_min());
        self.options = self.options.primary_timeout(timeout);
        self.bound = timeout + BOUND_BEYOND_TIMEOUT;
        self.text += &format!("; but primary_timeout = {timeout:?}, {}", self.surroundings);

        let nodes = self.options.names.len() - self.options.joining.len();
        if nodes > 1 {
            self.kinds.extend([Kind::SmallPackets; 2]);
        }
        // Only five nodes must accept writes with a fault beside such a node.
        let one_in = if nodes >= 5 { 2 } else { 6 };
        self.has_flapping_node = nodes >= 3 && self.options.joining == self.non_voters && random.below(one_in) == 0;
        self
    }

    /// Adds the clients that every round has.
    pub fn load(&self, load: Load) -> Load {
        Load { applications: Some(self.seed), any_node: self.any_node, ..load }
    }
}

/// Runs rounds until the time is over.
pub async fn run(options: &Options) -> Result<Report> {
    tokio::select! {
        result = rounds(options) => result,
        signal = tokio::signal::ctrl_c() => {
            signal.context("cannot wait for Ctrl-C")?;
            bail!("interrupted");
        }
    }
}

async fn rounds(options: &Options) -> Result<Report> {
    let first = match options.seed {
        Some(seed) => seed,
        None => u64::from(u16::from_le_bytes(random_request_id()[..2].try_into().context("two bytes")?)),
    };
    let (began, duration) = (Instant::now(), Duration::from_secs(60) * options.minutes);
    // At least two rounds: one with three nodes and one with five.
    let round_duration = ROUND_MAX.min(duration / 2);
    let mut report = Report::default();
    for seed in first.. {
        let end = began + duration.min(began.elapsed() + round_duration);
        let plan = Plan::new(options, seed);
        println!("--- seed {seed}: {}; writes must resume within {} s", plan.text, plan.bound.as_secs());
        let names: Vec<&str> = plan.options.names.iter().map(String::as_str).collect();
        let network = Network::for_test(&names)?;
        network.mark_traffic()?;
        let pause = Duration::from_millis(options.pause_ms);
        let load = plan.load(Load { pause, is_always_full: true, ..Load::default() });
        if let Err(violation) = round(plan, load, &network, end, &mut report).await {
            let (violation, again) = (format!("seed {seed}: {violation:#}"), options.repeat_command(seed));
            println!("{violation}");
            // The remaining lines, with the status of the nodes, have just been printed.
            let first_line = violation.lines().next().unwrap_or_default();
            report.violations.push(format!("{first_line}\nto repeat it, run: {again}"));
        }
        if began.elapsed() + ROUND_MIN > duration {
            break;
        }
    }
    println!("---\n{report}");
    Ok(report)
}

/// Runs one round until `end`. Keeps the data and logs if the round fails.
async fn round(mut plan: Plan, load: Load, network: &Arc<Network>, end: Instant, report: &mut Report) -> Result<()> {
    let dir = tempfile::Builder::new().prefix("understudy-soak-").tempdir().context("cannot create a directory")?;
    let mut disks = Disks::new();
    if plan.kinds.iter().any(|kind| kind.needs_disk()) {
        disks = disks::make(dir.path(), &plan.options.names)?;
    }
    plan.options = cluster::Options { dir: Some(dir.path().to_owned()), ..plan.options }.network(network);
    let played = async {
        let scenario = Scenario::with_load(Cluster::start(&plan.options).await?, load, SOME).await?;
        network.ensure_traffic_is_marked()?;
        Round::new(&plan, report, &disks, scenario).run(end).await
    };
    let outcome = played.await;
    let Err(violation) = outcome else {
        // The disks are mounted inside `dir` and must be unmounted before it is removed.
        drop(disks);
        return Ok(());
    };
    let dir = dir.keep();
    if let Err(error) = disks::keep(disks) {
        eprintln!("{error:#}");
    }
    Err(violation.context(format!("data and logs are in {}", dir.display())))
}

impl Options {
    /// The command that starts a run with this seed.
    fn repeat_command(&self, seed: u64) -> String {
        let mut command =
            format!("cargo xtask soak --minutes {} --pause-ms {} --seed {seed}", self.minutes, self.pause_ms);
        if let Some(nodes) = self.nodes {
            command.push_str(&format!(" --nodes {nodes}"));
        }
        if self.faults != Kind::usual() {
            let names: Vec<String> = self.faults.iter().map(|kind| kind.name()).collect();
            command.push_str(&format!(" --faults {}", names.join(",")));
        }
        command
    }
}
