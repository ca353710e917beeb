//! The calls that describe the cluster.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use understudy_admin::status::not_writable;
use understudy_api::{convert, v1};
use understudy_rules::access::{self, Caller, Need};
use understudy_types::WatchExt;

use super::Console;
use super::actions::BackupOutcome;
use super::call::{Answer, Call, answer, read_deadline};
use super::samples::Sample;
use crate::grpc::{prepared_to_wire, slot_to_wire};

/// The overview is sent every second, so it has only the newest entries.
const OVERVIEW_TIMELINES_MAX: usize = 20;
const OVERVIEW_EVENTS_MAX: u32 = 6;
const OVERVIEW_WAITING_MAX: u32 = 10;
const GRANTED_MAX: usize = 200;
const TIMELINES_MAX: usize = 200;
/// How long the archive is searched for restore points.
const SEARCH_TIME: Duration = Duration::from_millis(100);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OverviewArguments {
    /// The time of the newest sample that the page has from this node.
    samples_after: i64,
}

#[derive(Serialize)]
struct Overview {
    status: v1::StatusResponse,
    timelines: Vec<v1::TimelineEntry>,
    /// Empty without a user.
    user: String,
    may_change: bool,
    /// The node was removed, or waits to take part. It knows nothing about the cluster of today.
    is_outside: bool,
    /// The node hears no primary, although others may.
    is_cut_off: bool,
    serves_reads: bool,
    /// In base64: the prefixes that the user may read, unless it may read all keys.
    granted: Vec<String>,
    /// `None` for a user without the role.
    monitor: Option<ForMonitors>,
}

#[derive(Serialize)]
struct ForMonitors {
    events: Vec<v1::Event>,
    explain: v1::ExplainResponse,
    /// Only the primary has this.
    waiting: Option<v1::WaitingResponse>,
    samples: Vec<Sample>,
    backup: Option<BackupOutcome>,
}

impl Console {
    /// A page asks for what it might show, which must not fill the audit log with refusals.
    fn allows(&self, caller: &Caller, need: Need<'_>) -> bool {
        access::check(self.node.view.get().access(), caller, need).is_ok()
    }

    fn granted_prefixes(&self, caller: &Caller) -> Vec<String> {
        let view = self.node.view.get();
        let Ok(Some((_, user))) = access::check(view.access(), caller, Need::User) else { return Vec::new() };
        view.access().readable_prefixes(user).take(GRANTED_MAX).map(|prefix| BASE64.encode(prefix)).collect()
    }
}

fn newest(mut history: v1::HistoryResponse, count: usize) -> Vec<v1::TimelineEntry> {
    history.entries.split_off(history.entries.len().saturating_sub(count))
}

pub async fn overview(Call { console, from, caller, arguments }: Call<OverviewArguments>) -> Answer {
    let admin = &console.admin;
    let status = admin.status(&caller)?;
    let monitor = if console.allows(&caller, Need::Monitor) {
        Some(ForMonitors {
            events: admin.events(&caller, OVERVIEW_EVENTS_MAX)?.events,
            explain: admin.explain(&caller)?,
            waiting: admin.waiting(&caller, OVERVIEW_WAITING_MAX).ok(),
            samples: console.samples.after(arguments.samples_after),
            backup: console.backup.lock().clone(),
        })
    } else {
        None
    };
    let view = console.node.view.get();
    let obstacle = not_writable(&view, console.node.confirmer.is_confirmed()).map(|(word, _)| word);
    answer(&Overview {
        is_outside: view.waiting_for.is_some(),
        is_cut_off: matches!(obstacle, Some("no_majority" | "primary_unheard")),
        serves_reads: console.shared.database.not_readable().is_none(),
        granted: console.granted_prefixes(&caller),
        status,
        timelines: newest(admin.history(&caller)?, OVERVIEW_TIMELINES_MAX),
        user: console.logins.identify(&from)?.map(|identity| identity.user.to_string()).unwrap_or_default(),
        may_change: console.has_users() && console.allows(&caller, Need::Admin),
        monitor,
    })
}

pub async fn history(Call { console, caller, .. }: Call) -> Answer {
    let timelines = newest(console.admin.history(&caller)?, TIMELINES_MAX);
    let events = console.allows(&caller, Need::Monitor).then(|| console.admin.events(&caller, 0)).transpose()?;
    answer(&json!({ "timelines": timelines, "events": events.map(|list| list.events) }))
}

pub async fn doctor(Call { console, caller, .. }: Call) -> Answer {
    answer(&console.admin.doctor(&caller, &console.shared.backups).await?)
}

pub async fn backups(Call { console, caller, .. }: Call) -> Answer {
    // A caller who will be refused does not wait for a turn.
    let _turn = if console.allows(&caller, Need::Catalog) { Some(console.listing.lock().await) } else { None };
    let request = v1::ListBackupsRequest { search_time: Some(convert::duration_message(SEARCH_TIME)) };
    answer(&console.shared.backups.list_backups(&caller, request).await?)
}

pub async fn slots(Call { console, caller, .. }: Call) -> Answer {
    let (reports, _) = console.shared.database.list_slots(&caller, read_deadline()).await?;
    let now_us = console.node.machine.clock.now_us();
    // The page does not show the ranges, which may reveal keys.
    let slots = reports.into_iter().map(|report| v1::Slot { keys: Vec::new(), ..slot_to_wire(report, now_us) });
    answer(&json!({ "slots": slots.collect::<Vec<_>>() }))
}

pub async fn subscriptions(Call { console, caller, .. }: Call) -> Answer {
    let mut list = console.shared.subscriptions.list(&caller).await?;
    for subscription in &mut list.subscriptions {
        subscription.keys.clear();
        subscription.differing_examples.clear();
        // The rest of the source names a user and the files with its secrets.
        let endpoints = subscription.source.take().unwrap_or_default().endpoints;
        subscription.source = Some(v1::SubscriptionSource { endpoints, ..Default::default() });
    }
    answer(&list)
}

pub async fn prepared(Call { console, caller, .. }: Call) -> Answer {
    let prepared = console.shared.database.prepared(&caller, read_deadline()).await?;
    let now_us = console.node.machine.clock.now_us();
    let transactions = prepared.into_iter().map(|prepared| prepared_to_wire(prepared, now_us)).collect();
    answer(&v1::ListPreparedResponse { transactions })
}

pub async fn settings(Call { console, caller, .. }: Call) -> Answer {
    console.check_shows_data()?;
    answer(&console.admin.show_settings(&caller, "").await?)
}
