//! Runs the selected rows on the selected systems.
//!
//! All systems run at the same time with the same keys, and only one is under load. They take turns within each row, in an order
//! that is reversed each time, because the speed of a machine drifts.
//!
//! A failure costs one cell of the report. If it has broken a cluster, the next row gets a new one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use cluster_tests::process::run;
use tokio::signal::unix::{SignalKind, signal};

use crate::options::Options;
use crate::report::{Report, is_better, turn_text};
use crate::rows::{Load, Row, Task, Work};
use crate::sample::Turn;
use crate::servers::{self, Servers};
use crate::systems::{Api, ServerKind, System};
use crate::{commands, events, load, tasks};

/// Stops the servers and prints the finished turns also after an error or a signal.
pub async fn main(options: &Options) -> Result<()> {
    let rows = options.rows();
    let mut report = Report::new(options.systems(&rows));
    print_setup(&rows, options)?;
    if let Some(dir) = &options.perf {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }

    let measure_all = async {
        for group in rows.chunk_by(|one, next| one.dataset == next.dataset) {
            measure_group(group, options, &mut report).await;
        }
        ensure!(!report.has_failures(), "some rows have failed; their errors are above the tables");
        anyhow::Ok(())
    };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = measure_all => outcome,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };

    print!("{report}");
    outcome
}

/// Asking for the versions also finds a missing binary before the first server starts.
fn print_setup(rows: &[Row], options: &Options) -> Result<()> {
    let systems = options.systems(rows);
    ensure!(!systems.is_empty(), "none of these systems takes part in these rows; change --systems or --rows");

    for system in systems.iter().filter(|system| system.kind != ServerKind::Floor) {
        let version = run(Command::new(servers::binary(system.kind, options)?).arg("--version"))?;
        println!("- {}: {}", system.name, version.lines().next().unwrap_or_default());
    }
    for group in rows.chunk_by(|one, next| one.dataset == next.dataset) {
        let names: Vec<&str> = group.iter().map(|row| row.name).collect();
        println!("- {}: {}", names.join(", "), group[0].dataset);
    }
    println!("- cores: {}; turns: {} of {} s\n", std::thread::available_parallelism()?, options.turns, options.seconds);
    Ok(())
}

/// The rows have the same dataset, which each cluster loads once.
async fn measure_group(rows: &[Row], options: &Options, report: &mut Report) {
    let mut clusters =
        Clusters { options, running: BTreeMap::new(), unusable: BTreeSet::new(), pipelines_sql: BTreeMap::new() };
    for row in rows {
        let mut systems = options.systems(&[*row]);
        for system in &systems {
            clusters.prepare(row, system).await;
        }

        let turns = if row.is_repeatable() { options.turns } else { 1 };
        for number in 1..=turns {
            for system in std::mem::take(&mut systems) {
                let label = format!("{}-{}-{number}", row.name, system.name);
                match clusters.measure(row, system, &label).await {
                    Ok(turn) => {
                        println!("- {label}: {}", turn_text(row, &turn));
                        report.add(row, system, turn);
                        systems.push(system);
                    }
                    Err(error) => {
                        println!("- {label} has failed: {error:#}");
                        report.add_failure(row, system);
                        clusters.remove_if_broken(system.kind).await;
                    }
                }
            }
            systems.reverse();
        }
    }

    for (kind, servers) in clusters.running {
        if let Err(error) = servers.stop().await {
            eprintln!("bench: cannot stop {kind:?}: {error:#}");
        }
    }
}

/// The clusters of one dataset.
struct Clusters<'a> {
    options: &'a Options,
    running: BTreeMap<ServerKind, Servers>,
    /// These have failed to start or to load the dataset, and would fail again.
    unusable: BTreeSet<ServerKind>,
    /// For each row, the better way of PostgreSQL's driver. Its first turn tries both.
    pipelines_sql: BTreeMap<&'static str, bool>,
}

impl Clusters<'_> {
    async fn prepare(&mut self, row: &Row, system: &System) {
        if !self.unusable.contains(&system.kind)
            && let Err(error) = self.start_and_fill(row, system.kind).await
        {
            println!("- cannot set up {}: {error:#}", system.name);
            self.running.remove(&system.kind);
            self.unusable.insert(system.kind);
        }
    }

    async fn start_and_fill(&mut self, row: &Row, kind: ServerKind) -> Result<()> {
        let servers = match self.running.entry(kind) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                eprintln!("bench: starting {kind:?} for {}", row.dataset);
                entry.insert(Servers::start(kind, row.dataset, self.options).await?)
            }
        };
        if matches!(row.work, Work::Task(Task::Load) | Work::Command(_)) { Ok(()) } else { servers.fill().await }
    }

    async fn measure(&mut self, row: &Row, system: &System, label: &str) -> Result<Turn> {
        let options = self.options;
        let servers = self.running.get_mut(&system.kind).context("its cluster does not run")?;
        let profile = options.perf.as_ref().map(|dir| dir.join(format!("{label}.data")));
        match row.work {
            Work::Load(work) if system.api == Api::Postgres && work.clients > 1 => {
                let servers = &*servers;
                let measure = |pipelines_sql| {
                    load::measure(servers, system.api, Load { pipelines_sql, ..work }, options, profile.as_deref())
                };
                if let Some(chosen) = self.pipelines_sql.get(row.name) {
                    return measure(*chosen).await;
                }

                let plain = measure(false).await?;
                println!("- {label} with a connection for each client: {}", turn_text(row, &plain));
                let pipelined = measure(true).await?;
                println!("- {label} with pipelines: {}", turn_text(row, &pipelined));
                let chosen = is_better(row, &pipelined, &plain);
                self.pipelines_sql.insert(row.name, chosen);
                Ok(if chosen { pipelined } else { plain })
            }
            Work::Load(work) => load::measure(servers, system.api, work, options, profile.as_deref()).await,
            Work::Event(event) => events::measure(servers, system, event, options).await,
            Work::Command(bulk) => commands::measure(servers, system, bulk, options).await,
            Work::Task(task) => tasks::measure(servers, system, task, options).await,
        }
    }

    async fn remove_if_broken(&mut self, kind: ServerKind) {
        if let Some(servers) = self.running.get(&kind)
            && (servers.processes().is_err() || servers.wait_until_complete().await.is_err())
        {
            self.running.remove(&kind);
        }
    }
}
