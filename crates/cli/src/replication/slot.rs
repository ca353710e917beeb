//! `understudy slot`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use understudy_api::{convert, v1};
use understudy_client::{Client, Position, Reason};
use understudy_types::ReplicationName;

use crate::args::{KEY_FLAGS, KeySetArgs, parse_position};
use crate::cluster::history;
use crate::data::kv::range::{ranges_cell, ranges_json, ranges_of, to_wire};
use crate::output::{Report, Table, bytes_text, duration_text, one_line, position_text, value_or_dash};

#[derive(Debug, Subcommand)]
pub enum SlotCommand {
    /// Make a slot, which keeps the WAL from now on until its consumer confirms it
    Create(CreateSlotArgs),
    /// List the slots with their consumers, and the WAL that they keep
    List,
    /// Confirm a position instead of the consumer, which then never gets the commits up to there
    Advance {
        /// Name of the slot
        name: ReplicationName,
        /// As other commands print it [default: the newest position]
        #[arg(value_parser = parse_position)]
        position: Option<Position>,
    },
    /// Remove a slot that has no consumer, and release its WAL
    Drop {
        /// Name of the slot
        name: ReplicationName,
        /// Succeed if there is no such slot
        #[arg(long)]
        if_exists: bool,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  understudy slot create search --prefix shop/ && understudy watch --slot search
  understudy slot create vault && understudy wal receive --slot vault --to /mnt/vault")]
pub struct CreateSlotArgs {
    /// 1 to 63 characters of a-z, 0-9 and _
    pub name: ReplicationName,
    /// A slot for wal receive; this is the default without keys
    #[arg(long, conflicts_with = "logical", conflicts_with_all = KEY_FLAGS)]
    pub physical: bool,
    /// A slot for watch; it has all keys unless some are given
    #[arg(long)]
    pub logical: bool,
    #[command(flatten)]
    pub keys: KeySetArgs,
    /// Drop the slot when it has had no consumer for a minute
    #[arg(long)]
    pub temporary: bool,
    /// Succeed without a change if the slot exists, whatever its kind and keys
    #[arg(long)]
    pub if_not_exists: bool,
}

pub async fn run(client: &Client, command: SlotCommand) -> anyhow::Result<Report> {
    match command {
        SlotCommand::Create(args) => create(client, args).await,
        SlotCommand::List => {
            let slots = client.list_slots().await?.slots;
            Ok(Report::new(table(&slots), slots.iter().map(slot_json).collect::<Value>()))
        }
        SlotCommand::Advance { name, position } => advance(client, &name, position).await,
        SlotCommand::Drop { name, if_exists } => {
            match client.drop_slot(v1::DropSlotRequest { name: name.to_string(), ..Default::default() }).await {
                Err(error) if if_exists && error.reason() == Some(Reason::UnknownSlot) => {
                    return Ok(Report::unchanged(&format!("there is no slot {name}")));
                }
                dropped => dropped?,
            };
            Ok(Report::new(format!("dropped slot {name}\n"), json!({ "name": name.as_str() })))
        }
    }
}

async fn create(client: &Client, args: CreateSlotArgs) -> anyhow::Result<Report> {
    let CreateSlotArgs { name, logical, temporary, .. } = args;
    let ranges = ranges_of(args.keys)?;
    let kind = if logical || !ranges.is_empty() { v1::SlotKind::Logical } else { v1::SlotKind::Physical };
    let (keys, mut request) = (to_wire(&ranges), v1::CreateSlotRequest::default());
    request.set_kind(kind);
    let request = v1::CreateSlotRequest { name: name.to_string(), keys, temporary, ..request };
    let created = match client.create_slot(request).await {
        Err(error) if args.if_not_exists && error.reason() == Some(Reason::NameInUse) => {
            return Ok(Report::unchanged(&format!("slot {name} exists already")));
        }
        created => created?,
    };

    let text = format!("created {} slot {name} at {}\n", kind_text(kind, temporary), position_text(created.position));
    let json = json!({
        "name": name.as_str(),
        "kind": kind,
        "temporary": temporary,
        "position": created.position,
        "system_id": created.system_id,
    });
    Ok(Report::new(text, json))
}

async fn advance(client: &Client, name: &ReplicationName, mut to: Option<Position>) -> anyhow::Result<Report> {
    history::complete(client, &mut to).await?;
    let request = v1::AdvanceSlotRequest { name: name.to_string(), position: to.map(Into::into), ..Default::default() };
    let confirmed = client.advance_slot(request).await?.confirmed;
    let is_past = to.zip(confirmed).is_some_and(|(to, confirmed)| confirmed.lsn > to.lsn.get());
    let remark = if is_past { " already; a slot never moves back" } else { "" };
    let text = format!("slot {name} is at {}{remark}\n", position_text(confirmed));
    Ok(Report::new(text, json!({ "name": name.as_str(), "confirmed": confirmed })))
}

fn kind_text(kind: v1::SlotKind, is_temporary: bool) -> String {
    if is_temporary { format!("temporary {kind}") } else { kind.to_string() }
}

fn table(slots: &[v1::Slot]) -> String {
    if slots.is_empty() {
        return "no slots\n".to_owned();
    }

    let size =
        |slot: &v1::Slot, bytes| value_or_dash((slot.wal_status() != v1::WalStatus::Lost).then(|| bytes_text(bytes)));
    let table = Table::of(slots)
        .text("SLOT", |slot| &slot.name)
        .text("KIND", |slot| kind_text(slot.kind(), slot.temporary))
        .text("KEYS", |slot| ranges_cell(&slot.keys))
        .text("CONFIRMED", |slot| position_text(slot.confirmed))
        .text("WAL", |slot| slot.wal_status())
        .number("RETAINED", |slot| size(slot, slot.retained_bytes))
        .number("SAFE", |slot| size(slot, slot.safe_wal_bytes))
        .text("CONSUMER", consumer_text);

    let mut remarks = String::new();
    for slot in slots {
        if let Some(cause) = cause_of_loss(slot.invalidation_reason()) {
            let way = if slot.subscriber.is_empty() {
                "can only be dropped"
            } else {
                "its subscriber needs `subscription resync`"
            };
            remarks += &format!("\nslot {} is lost, and {way}: {cause}", one_line(&slot.name));
        }
    }
    format!("{}{remarks}{}", table.render(), if remarks.is_empty() { "" } else { "\n" })
}

fn consumer_text(slot: &v1::Slot) -> String {
    match slot.idle.and_then(convert::duration) {
        _ if slot.active => slot.active_by.clone(),
        Some(idle) => format!("none for {}", duration_text(idle)),
        None => "none".to_owned(),
    }
}

fn cause_of_loss(reason: v1::InvalidationReason) -> Option<&'static str> {
    match reason {
        v1::InvalidationReason::Unspecified => None,
        v1::InvalidationReason::WalRemoved => Some("its WAL was removed"),
        v1::InvalidationReason::IdleTimeout => Some("it had no consumer for idle_replication_slot_timeout"),
        v1::InvalidationReason::Restored => Some("it belongs to the cluster from which this one was restored"),
    }
}

fn slot_json(slot: &v1::Slot) -> Value {
    let mut json = json!(slot);
    json["keys"] = ranges_json(&slot.keys);
    json
}
