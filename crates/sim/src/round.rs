//! One simulated cluster under random faults: a round of the soak ([`cluster_tests::soak`]) in simulated time.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use cluster_tests::comeback::Scene;
use cluster_tests::scenario::Scenario;
use cluster_tests::soak::round::Round;
use cluster_tests::soak::{self, Plan, Report};
use cluster_tests::workload::Load;
use tempfile::TempDir;
use tokio::time::Instant;
use understudy_testkit::random::Random;

use crate::clock;
use crate::settle::Settle;
use crate::world::World;

/// The possible numbers of nodes, each with its weight. The cost of a cluster grows with the square of its size.
const NODES: [(u8, usize); 7] = [(1, 5), (2, 4), (3, 19), (4, 2), (5, 4), (6, 1), (7, 1)];
/// The possible steps of time, and so the delays of the network, in milliseconds.
const STEPS_MS: [u64; 6] = [2, 5, 10, 10, 10, 10];
/// The step where the surroundings make the delays, so that shorter ones would show nothing more.
const LONG_STEP: Duration = Duration::from_millis(10);
/// See [`Scenario::some`].
const SOME: u64 = 4;
/// A round that takes longer than this beyond its faults hangs.
const CHECKS_MAX: Duration = Duration::from_secs(1_800);
/// The store and the WAL of the nodes are here, so that no disk is slow.
const MEMORY_DIR: &str = "/dev/shm";

/// Fewer operations than in tests with real servers: most of the cost of a simulation are operations. On a slower network, fewer
/// are enough for faults to meet some in progress.
fn load(step: Duration) -> Load {
    let pause = Duration::from_millis(150) + 50 * step;
    Load { writers: 4, incrementers: 2, readers: 2, tellers: 2, pause, ..Load::default() }
}

fn data_dir() -> Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("understudy-sim-").tempdir_in(MEMORY_DIR);
    dir.with_context(|| format!("cannot create a directory in {MEMORY_DIR}"))
}

/// Plays a scenario that once violated an invariant.
pub fn play(scene: Scene, settle: Settle) -> Result<()> {
    let (dir, options) = (data_dir()?, scene.options());
    let surroundings = scene.surroundings();
    let step = if surroundings.is_some() { LONG_STEP } else { Duration::from_millis(STEPS_MS[0]) };
    let mut world = World::new(1, step, dir.path(), &options, surroundings.unwrap_or_default(), settle)?;
    let mut cluster = world.cluster()?;
    cluster.expect_listed(options.listed);
    scene.prepare(&cluster)?;
    let test = async move {
        cluster.start_all()?;
        scene.play(Scenario::with_load(cluster, load(step), SOME).await?).await
    };
    world.run(CHECKS_MAX, test)
}

/// Runs a cluster under faults for `time`. Returns what happened; a violation is an error.
pub fn run(options: &soak::Options, seed: u64, time: Duration, settle: Settle) -> Result<Report> {
    // Not the numbers from which the faults are drawn.
    let mut random = Random::new(seed.reverse_bits());
    let nodes = random.pick(&NODES.map(|(nodes, weight)| vec![nodes; weight]).concat());
    let mut step = Duration::from_millis(random.pick(&STEPS_MS));
    let mut plan = Plan::new(&soak::Options { nodes: Some(nodes), ..options.clone() }, seed);
    plan.time = clock::time;
    // Every third seed, shifted so that it does not coincide with the other choices that the plan makes by threes.
    // Most sole voters have a spare.
    if (seed + seed / 3).is_multiple_of(3) || (nodes == 1 && random.below(3) > 0) {
        plan = plan.with_non_voters(&mut random);
    }
    if seed.is_multiple_of(2) {
        plan = plan.harsh(&mut random);
        step = LONG_STEP;
    }

    let dir = data_dir()?;
    let mut world = World::new(seed, step, dir.path(), &plan.options, plan.surroundings.clone(), settle)?;
    let mut cluster = world.cluster()?;
    println!("seed {seed}: {}; steps of {step:?}; writes must resume within {} s", plan.text, plan.bound.as_secs());
    let test = async move {
        cluster.start_all()?;
        // The clients of `applications` and of the etcd API take the place of some others, so that a seed stays cheap.
        let load = plan.load(Load { writers: 2, incrementers: 1, readers: 1, tellers: 1, etcd: true, ..load(step) });
        let scenario = Scenario::with_load(cluster, load, SOME).await?;
        let mut report = Report::default();
        let (disks, end) = (BTreeMap::new(), Instant::now() + time);
        Round::new(&plan, &mut report, &disks, scenario).run(end).await?;
        Ok(report)
    };
    world.run(time + CHECKS_MAX, test)
}
