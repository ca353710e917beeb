//! The report of what data has carried over after a restore or a loss. `restore`, `promote`, `recover`, a failover that has lost
//! commits, and the move of a stopped cluster all print it.

use std::time::Duration;

use chrono::{DateTime, Utc};
use serde::Serialize;
use understudy_api::status::present_and_future_voters;
use understudy_api::v1;
use understudy_backup::restore::{Leftovers, time_text};
use understudy_client::Client;
use understudy_types::{SystemId, command_for};

use crate::backup::report::shell_word;
use crate::output::{JsonPosition, counted, one_line, print_note};

const MOVE_WARNING: &str = "if the cluster now runs on older copies of its disks, fencing tokens and revisions go back; \
                            docs/operate/after-a-restore.md says what to do then";
/// How long several moved members get to elect a primary.
const ELECTION_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryKind {
    /// The data has a new system id.
    NewCluster,
    /// The same cluster continues without its last commits.
    AfterLoss,
    /// The same cluster continues at other addresses, perhaps on copies of its disks.
    Moved,
}

/// The lists are `None` if the data was not read.
#[derive(Debug, Serialize)]
pub struct CarriedOver {
    /// The cluster in which the advice applies; zero if it has no id yet.
    #[serde(skip)]
    cluster: SystemId,
    prepared: Option<Vec<PreparedJson>>,
    slots: Option<Vec<String>>,
    subscriptions: Option<Vec<String>>,
    leases: Option<usize>,
    /// Empty if fencing tokens go on rising.
    fencing_warning: &'static str,
}

#[derive(Debug, Serialize)]
struct PreparedJson {
    global_id: String,
    user: String,
    position: JsonPosition,
    time: String,
}

impl CarriedOver {
    pub const UNKNOWN: Self = Self {
        cluster: SystemId::new(0),
        prepared: None,
        slots: None,
        subscriptions: None,
        leases: None,
        fencing_warning: "",
    };

    pub fn of(cluster: SystemId, leftovers: &Leftovers) -> Self {
        let prepared = leftovers.prepared.iter().map(|txn| PreparedJson {
            global_id: txn.id.to_string(),
            user: txn.user.clone(),
            position: txn.position.into(),
            time: time_text(txn.time_us),
        });
        Self {
            cluster,
            prepared: Some(prepared.collect()),
            slots: Some(leftovers.slots.iter().map(ToString::to_string).collect()),
            subscriptions: Some(leftovers.subscriptions.iter().map(ToString::to_string).collect()),
            leases: Some(leftovers.leases),
            ..Self::UNKNOWN
        }
    }

    /// Asks a cluster that runs.
    pub async fn ask(client: &Client) -> Self {
        Self::ask_with_slots(client, |_| true).await
    }

    /// Like [`Self::ask`], without the slots that go on after a takeover.
    pub async fn ask_new_cluster(client: &Client) -> Self {
        Self::ask_with_slots(client, |slot| slot.invalidation_reason() != v1::InvalidationReason::Unspecified).await
    }

    async fn ask_with_slots(client: &Client, is_listed: fn(&v1::Slot) -> bool) -> Self {
        let asking = async {
            let prepared = client.prepared().await?.into_iter().map(|txn| PreparedJson {
                global_id: txn.global_id.to_string(),
                user: txn.user,
                position: txn.position.into(),
                time: time_text(DateTime::<Utc>::from(txn.time).timestamp_micros()),
            });
            let mut slots = client.list_slots().await?.slots;
            slots.retain(is_listed);
            let subscriptions = client.list_subscriptions().await?.subscriptions;
            // The id takes a while if a node is frozen.
            let has_advice = prepared.len() + slots.len() + subscriptions.len() > 0;
            anyhow::Ok(Self {
                cluster: if has_advice { client.system_id().await? } else { SystemId::default() },
                prepared: Some(prepared.collect()),
                slots: Some(slots.into_iter().map(|slot| slot.name).collect()),
                subscriptions: Some(subscriptions.into_iter().map(|subscription| subscription.name).collect()),
                leases: Some(client.leases().await?.len()),
                ..Self::UNKNOWN
            })
        };
        asking.await.unwrap_or_else(|error| Self::unreadable(&error.to_string()))
    }

    /// Like [`Self::ask`], but does not wait for a primary that may need the move of further members.
    pub async fn ask_after_move(client: &Client) -> Self {
        let needs_others = async {
            loop {
                tokio::time::sleep(ELECTION_WAIT).await;
                if client
                    .preferred_status()
                    .await
                    .is_ok_and(|status| !status.writable && present_and_future_voters(&status).count() > 1)
                {
                    break;
                }
            }
        };

        let carried = tokio::select! {
            carried = Self::ask(client) => carried,
            () = needs_others => Self::unreadable("the cluster has no primary yet"),
        };
        Self { fencing_warning: MOVE_WARNING, ..carried }
    }

    /// Prints a warning. The command has taken effect, so it must not fail.
    pub fn unreadable(why: &str) -> Self {
        print_note(format!(
            "warning: cannot list what was carried over: {}; later, run \"prepared list\", \"slot list\" and \"subscription list\"",
            one_line(why)
        ));
        Self::UNKNOWN
    }

    /// The fields of the command's own `result`, followed by those of the report.
    pub fn json(&self, result: impl Serialize) -> impl Serialize {
        #[derive(Serialize)]
        struct Both<'a, T> {
            #[serde(flatten)]
            result: T,
            #[serde(flatten)]
            carried: &'a CarriedOver,
        }
        Both { result, carried: self }
    }

    pub fn text(&self, recovery_kind: RecoveryKind) -> String {
        let drop = command_for(self.cluster, "slot drop NAME");
        let resync = command_for(self.cluster, "subscription resync NAME");

        let mut text = prepared_note(self.cluster, self.prepared.as_deref().unwrap_or_default());
        let (consequence, of_slots, of_subscriptions) = match recovery_kind {
            RecoveryKind::NewCluster => (
                "belong to the old cluster, and are inert in the new one",
                format!("keep those whose subscriber will resync from here, and drop the others: {drop}"),
                format!("drop each one, or run in the new cluster: {resync}"),
            ),
            RecoveryKind::AfterLoss | RecoveryKind::Moved => (
                "continue, unless their other side is ahead of this cluster now",
                "check whether their consumers have seen a lost commit; a subscriber then stops, and needs a resync"
                    .to_owned(),
                format!("for each one that stops, run: {resync}"),
            ),
        };
        text += &names_note(&format!("these slots {consequence}"), self.slots.as_deref(), &of_slots);
        text += &names_note(
            &format!("these subscriptions {consequence}"),
            self.subscriptions.as_deref(),
            &of_subscriptions,
        );

        if let Some(leases @ 1..) = self.leases {
            let leases = counted(leases as u64, "lease");
            text +=
                &format!("the data has {leases}; a lock stays held until its lease ends: see understudy lease list\n");
        }
        if !self.fencing_warning.is_empty() {
            text += &format!("warning: {}\n", self.fencing_warning);
        }
        text
    }
}

/// Empty without prepared transactions.
fn prepared_note(cluster: SystemId, prepared: &[PreparedJson]) -> String {
    let mut lines = String::new();
    for txn in prepared {
        let user = if txn.user.is_empty() { String::new() } else { format!(" by {}", one_line(&txn.user)) };
        lines += &format!("  {}, prepared at {}{user}\n", shell_word(&txn.global_id), txn.time);
    }
    if lines.is_empty() {
        return lines;
    }
    format!(
        "these transactions are prepared, and lock their keys:\n{lines}\
         find out how each one has ended elsewhere, and run in this cluster: {}, or the same with rollback\n",
        command_for(cluster, "prepared commit ID")
    )
}

/// Empty without names.
pub(super) fn names_note(heading: &str, names: Option<&[String]>, advice: &str) -> String {
    let lines: String = names.unwrap_or_default().iter().map(|name| format!("  {name}\n")).collect();
    if lines.is_empty() { lines } else { format!("{heading}:\n{lines}{advice}\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_cluster_is_advised_to_drop_its_slots() {
        let carried = CarriedOver { slots: Some(vec!["search".to_owned()]), ..CarriedOver::UNKNOWN };
        assert!(carried.text(RecoveryKind::NewCluster).contains("slot drop"));
        assert!(carried.text(RecoveryKind::AfterLoss).contains("  search\n"));
        assert!(!carried.text(RecoveryKind::AfterLoss).contains("drop"));
    }

    #[test]
    fn a_report_warns_of_tokens_even_if_the_data_was_not_read() {
        assert_eq!(CarriedOver::UNKNOWN.text(RecoveryKind::NewCluster), "");
    }
}
