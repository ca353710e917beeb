//! Runs the selected rows on the selected systems.
//!
//! All systems run at the same time with the same keys, and only one is under load. They take turns within each row, in an order
//! that is reversed each time, because the speed of a machine drifts.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use cluster_tests::process::run;
use tokio::signal::unix::{SignalKind, signal};

use crate::options::Options;
use crate::report::Report;
use crate::rows::{Row, Work};
use crate::servers::{self, Servers};
use crate::systems::ServerKind;
use crate::{events, load};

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
            measure_group(group, options, &mut report).await?;
        }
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
    println!("- cores: {}; turns: {} of {} s", std::thread::available_parallelism()?, options.turns, options.seconds);
    Ok(())
}

/// The rows have the same dataset, which each cluster loads once.
async fn measure_group(rows: &[Row], options: &Options, report: &mut Report) -> Result<()> {
    let kinds: BTreeSet<ServerKind> = options.systems(rows).iter().map(|system| system.kind).collect();
    let mut clusters = BTreeMap::new();
    for kind in kinds {
        let began = Instant::now();
        let servers = Servers::start(kind, rows[0].dataset, options).await?;
        servers.fill().await?;
        eprintln!("bench: {kind:?} started and loaded in {:.1?}", began.elapsed());
        clusters.insert(kind, servers);
    }

    for row in rows {
        let mut systems = options.systems(&[*row]);
        for number in 1..=options.turns {
            for system in &systems {
                let label = format!("{}-{}-{number}", row.name, system.name);
                eprintln!("bench: {label}");

                let servers = clusters.get_mut(&system.kind).expect("every system of the group was started");
                let profile = options.perf.as_ref().map(|dir| dir.join(format!("{label}.data")));
                let turn = match row.work {
                    Work::Load(work) => load::measure(servers, system.api, work, options, profile.as_deref()).await,
                    Work::Event(event) => events::measure(servers, system, event, options).await,
                };
                report.add(row, system, turn.context(label)?);
            }
            systems.reverse();
        }
    }

    for servers in clusters.into_values() {
        servers.stop().await?;
    }
    Ok(())
}
