//! Two clusters with every feature turned on, and an operator who does things to them in random order.
//!
//! After each event, every node must have exactly the keys of a model, and `doctor` must find nothing failing.
//! `docs/internals/testing.md` says how to choose the seed and the length.

mod clients;
mod events;
mod model;
mod site;
mod undos;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::wait::eventually;
use understudy_testkit::random::Random;

use self::events::{Event, Stage};
use self::model::Model;
use self::site::Site;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn two_clusters_with_all_features_survive_their_operator() -> Result<()> {
    let seed = number_in("UNDERSTUDY_SEED")?.unwrap_or(1);
    let minutes = number_in("UNDERSTUDY_MINUTES")?.unwrap_or(0);
    let dir = tempfile::Builder::new().prefix("understudy-").tempdir()?;
    let certificates = Certificates::create(dir.path().join("certificates"))?;

    let sites = [Site::prepare("east", dir.path(), &certificates)?, Site::prepare("west", dir.path(), &certificates)?];

    let outcome = Box::pin(run(sites, Random::new(seed), Duration::from_secs(60 * minutes))).await;
    outcome.with_context(|| format!("seed {seed}; the logs are in {}", dir.keep().display()))
}

fn number_in(variable: &str) -> Result<Option<u64>> {
    let text = std::env::var(variable).ok();
    text.map(|text| text.parse()).transpose().with_context(|| format!("{variable} must be a number"))
}

/// Plays rounds until `length` has passed, and at least one. A round has each event once.
async fn run([mut here, mut there]: [Site<'_>; 2], mut random: Random, length: Duration) -> Result<()> {
    let began = Instant::now();
    let model = Model::default();
    tokio::try_join!(here.found(), there.found())?;
    tokio::try_join!(here.subscribe_to(&there), there.subscribe_to(&here))?;

    let mut round = Event::ALL.to_vec();
    while !round.is_empty() {
        let event = random.pick(&round);
        round.retain(|other| *other != event);
        if random.pick(&[false, true]) {
            std::mem::swap(&mut here, &mut there);
        }

        let title = format!("{event:?} in {}", here.name);
        println!("{:5} s  {title}", began.elapsed().as_secs());
        let stage = Stage { here: &mut here, there: &mut there, model: &model, random: &mut random };
        Box::pin(stage.play(event)).await.with_context(|| format!("during {title}"))?;
        all_is_well([&here, &there], &model).await.with_context(|| format!("after {title}"))?;

        if round.is_empty() && began.elapsed() < length {
            round = Event::ALL.to_vec();
        }
    }

    println!("{:5} s  {} writes", began.elapsed().as_secs(), model.writes());
    tokio::try_join!(here.finish(), there.finish()).map(drop)
}

async fn all_is_well(sites: [&Site<'_>; 2], model: &Model) -> Result<()> {
    for site in sites {
        site.cluster.wait_settled().await?;
        site.run("subscription wait").await?;
    }

    for site in sites {
        for node in site.cluster.names() {
            let what = format!("{node} of {} to have the keys of the model", site.name);
            eventually(&what, async || model.compare(site.name, &site.keys_on(&node).await?)).await?;
        }

        eventually(&format!("the doctor of {} to be quiet", site.name), async || {
            let failures = site.failures().await?;
            ensure!(failures.is_empty(), "{failures:#?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
