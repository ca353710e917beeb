//! `understudy subscription create`, and the progress of the first copy.

use std::time::Duration;

use anyhow::{Context, bail};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, sleep};
use understudy_api::v1::{self, SubscriptionState, keys::Range};
use understudy_client::{CallError, Client, ClientError, Reason, RpcError, Scan};
use understudy_types::ReplicationName;

use super::args::CreateSubscriptionArgs;
use super::{copied_text, source_of, subscription_json};
use crate::args::Global;
use crate::data::kv::range::{ranges_cell, ranges_of, to_wire};
use crate::output::{Report, counted, duration_text, one_line, print_note};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(client: &Client, global: &Global, args: CreateSubscriptionArgs) -> anyhow::Result<Report> {
    let (name, ranges, source) = (args.name, ranges_of(args.keys)?, Some(source_of(args.source)?));
    let occupied = first_with_keys(client, &ranges).await?;
    let request =
        v1::CreateSubscriptionRequest { name: name.to_string(), source, keys: to_wire(&ranges), ..Default::default() };
    let mut subscription = match client.create_subscription(request).await {
        // The reason does not tell: a name may also be in use at the source.
        Err(CallError::Refused(_)) if args.if_not_exists && exists(client, &name).await? => {
            if args.wait {
                follow_copy(client, &name, global.timeout.map(|timeout| timeout.0)).await?;
            }
            return Ok(Report::unchanged(&format!("subscription {name} exists already")));
        }
        created => created?.subscription.unwrap_or_default(),
    };

    let v1::Subscription { source_system_id, slot, .. } = &subscription;
    let created = format!("created subscription {name} to cluster {source_system_id}, with the slot {slot} there");
    global.output.print(Report::empty().text(one_line(&created) + "\n"))?;
    if let Some(range) = occupied {
        let range = ranges_cell(std::slice::from_ref(range));
        print_note(format!("note: this cluster already has keys in the range {range}"));
        print_note("note: for each key the later write wins, and keys that the source lacks are not deleted");
    }

    let mut text = String::new();
    if args.wait {
        let began = Instant::now();
        subscription = follow_copy(client, &name, global.timeout.map(|timeout| timeout.0)).await?;
        let (keys, time) = (counted(subscription.copied_keys, "key"), duration_text(began.elapsed()));
        text = format!("copied {keys} in {time}; the subscription now follows the source\n");
    }
    Ok(Report::new(text, subscription_json(&subscription)))
}

async fn exists(client: &Client, name: &ReplicationName) -> Result<bool, CallError> {
    Ok(client.list_subscriptions().await?.subscriptions.iter().any(|it| it.name == name.as_str()))
}

async fn first_with_keys<'a>(client: &Client, ranges: &'a [Range]) -> Result<Option<&'a Range>, ClientError> {
    for range in ranges {
        let scan = Scan::range(range.start.clone(), range.end.clone()).limit(1).keys_only();
        let first = async { client.scan(scan).await?.next().await.transpose() };
        match first.await {
            Ok(Some(_)) => return Ok(Some(range)),
            Ok(None) => {}
            // The creation is refused, too, and its error tells the missing role or the exceeded limit.
            Err(ClientError::Invalid { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the subscription when it streams. Shows a bar on standard error, if that is a terminal.
pub(super) async fn follow_copy(
    client: &Client,
    name: &ReplicationName,
    timeout: Option<Duration>,
) -> anyhow::Result<v1::Subscription> {
    let style =
        ProgressStyle::with_template("{bar:30}  {elapsed_precise}  {msg}").expect("the template is well-formed");
    let bar = ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear);
    let (began, mut last_reason) = (Instant::now(), String::new());
    loop {
        let listed = client.list_subscriptions().await.context("cannot follow the copy")?;
        let found = listed.subscriptions.into_iter().find(|it| it.name == name.as_str());
        let it = found.with_context(|| format!("subscription {name} was dropped during its copy"))?;
        match it.state() {
            SubscriptionState::Streaming => return Ok(it),
            SubscriptionState::Stopped => bail!("subscription {name} has stopped: {}", it.reason),
            SubscriptionState::Paused => bail!("subscription {name} was paused; `subscription resume` continues it"),
            SubscriptionState::Waiting if it.reason != last_reason => {
                bar.suspend(|| print_note(format!("warning: the copy waits: {}", it.reason)));
                last_reason.clone_from(&it.reason);
            }
            SubscriptionState::Waiting | SubscriptionState::Copying | SubscriptionState::Unspecified => {}
        }
        if let Some(timeout) = timeout.filter(|timeout| began.elapsed() >= *timeout) {
            let (time, copied) = (duration_text(timeout), copied_text(&it));
            let message = format!("the copy continues after {time}: {copied}; see `understudy subscription list`");
            return Err(CallError::Refused(RpcError::new(Reason::PositionNotReached, message)).into());
        }
        if it.keys_to_copy > 0 {
            bar.set_length(it.keys_to_copy);
        }
        bar.set_position(it.copied_keys);
        bar.set_message(copied_text(&it));
        sleep(POLL_INTERVAL).await;
    }
}
