//! How much longer a commit takes that a standby passes on to the primary.

use anyhow::{Context, Result};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::view::View;
use serde::Serialize;
use understudy_api::v1;

use super::Turns;
use crate::figures::{Figures, median};
use crate::load::closed_loop;
use crate::scratch::{Scratch, value};

/// Latencies of one client; medians of all turns.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Forwarding {
    pub direct_us: f64,
    pub forwarded_us: f64,
    /// The cheapest call to a server: an eventual read of a missing key.
    pub round_trip_us: f64,
    /// What forwarding adds, in round trips; the median of each turn's figure.
    pub added_round_trips: f64,
}

pub(super) async fn measure(scratch: &Scratch, turns: Turns) -> Result<Forwarding> {
    eprintln!("bench: direct and forwarded commits, 1 client");
    let Scratch { cluster, primary, .. } = scratch;
    let standby = cluster.names().into_iter().find(|name| name != primary).context("there is no standby")?;
    let (at_primary, at_standby) = (cluster.client(primary, WAIT_MAX), cluster.client(&standby, WAIT_MAX));
    at_primary.set_settings(&[("forward_to_primary", "on")]).await?;
    let generation = at_primary.status().await?.generation;
    let has_applied = |view: &View| (view.answer(&standby)?.generation >= generation).then_some(());
    cluster.wait_for("the standby to apply the setting", WAIT_MAX, has_applied).await?;

    let measure = async |side: usize| {
        let (node, commits) = [(&at_primary, true), (&at_standby, true), (&at_primary, false)][side];
        let node = node.clone();
        closed_loop(1, turns.window / 3, move |_, number| {
            let node = node.clone();
            async move {
                if commits {
                    node.commit(put_request(random_request_id(), b"forwarded", &value(number))).await?;
                } else {
                    node.get(b"missing", v1::Consistency::Eventual).await?;
                }
                Ok(())
            }
        })
        .await
    };
    let [direct, forwarded, round_trip] = turns.take(measure).await?;
    let added = |turn: usize| (forwarded[turn].p50_us - direct[turn].p50_us) / round_trip[turn].p50_us;
    let latency_us = |turns: &[Figures]| median(turns.iter().map(|turn| turn.p50_us).collect());
    Ok(Forwarding {
        direct_us: latency_us(&direct),
        forwarded_us: latency_us(&forwarded),
        round_trip_us: latency_us(&round_trip),
        added_round_trips: median((0..turns.count).map(added).collect()),
    })
}
