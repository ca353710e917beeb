//! The first copy of a subscription, beside `understudy load` of a dump with the same keys. Each fills a new cluster.

use std::cell::Cell;
use std::fs::File;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster;
use cluster_tests::process::run;
use understudy_api::v1;
use understudy_client::Scan;

use super::{NAME, subscribe};
use crate::figures::Figures;
use crate::scratch::Scratch;
use crate::turns::{Comparison, Turns};

/// Also returns the number of failovers.
pub(super) async fn measure(servers: &cluster::Options, keys: u64, turns: Turns) -> Result<(Comparison, u32)> {
    let source = Scratch::start(servers, "source").await?;
    source.load(keys).await?;
    let dump = source.cluster.dir().join("dump.jsonl");
    run(understudy(&source, "dump").stdout(File::create(&dump).context("cannot create the file of a dump")?))?;

    let failovers = Cell::new(0);
    let measure = async |side: usize| {
        let is_copy = side == 1;
        eprintln!("bench: {} of {keys} keys", if is_copy { "the first copy" } else { "understudy load" });
        let target = Scratch::start(servers, "target").await?;
        let (client, began) = (target.clients.of(0), Instant::now());
        if is_copy {
            subscribe(client, &source).await?;
        } else {
            run(understudy(&target, "load").arg(&dump))?;
        }
        let took = began.elapsed();
        if is_copy {
            let request = v1::DropSubscriptionRequest { name: NAME.to_owned(), ..Default::default() };
            client.drop_subscription(request).await?;
        }
        let (mut scan, mut arrived) = (client.scan(Scan::all().keys_only()).await?, 0);
        while scan.next().await.transpose()?.is_some() {
            arrived += 1;
        }
        ensure!(arrived == keys, "{arrived} of {keys} keys have arrived");
        failovers.set(target.finish().await? + failovers.get());
        Ok(Figures::of_total(keys as usize, took))
    };
    let [loads, copies] = turns.take(measure).await?;
    Ok((Comparison::new(&loads, &copies), failovers.get() + source.finish().await?))
}

fn understudy(scratch: &Scratch, subcommand: &str) -> Command {
    let mut command = Command::new(&scratch.cluster.launch(&scratch.primary).binary);
    command.args(["--endpoints", &scratch.cluster.endpoints().join(","), subcommand]);
    command
}
