//! `understudy subscription resync`.

use serde_json::json;
use understudy_api::{convert, v1};
use understudy_client::Client;
use understudy_types::command_for;

use super::args::{LostWrites, ResyncArgs};
use super::create::follow_copy;
use super::{source_of, subscription_json};
use crate::args::Global;
use crate::output::{Report, counted, one_line, position_text, print_note};

/// JSON has the whole keys.
const KEY_CHARS_MAX: usize = 60;

pub(super) async fn run(client: &Client, global: &Global, args: ResyncArgs) -> anyhow::Result<Report> {
    let ResyncArgs { name, source, lost_writes, source_wins, wait } = args;
    let source = (!source.from.is_empty()).then(|| source_of(source)).transpose()?;
    let lost_writes = match lost_writes {
        None => v1::LostWrites::Unspecified,
        Some(LostWrites::Keep) => v1::LostWrites::Keep,
        Some(LostWrites::Discard) => v1::LostWrites::Discard,
    };
    let request =
        v1::ResyncSubscriptionRequest { name: name.to_string(), source, lost_writes: lost_writes.into(), source_wins };
    let answer = client.resync_subscription(request).await?;
    let mut subscription = answer.subscription.unwrap_or_default();

    let source = one_line(&subscription.source_system_id);
    let position = position_text(answer.position);
    let begun =
        format!("resyncing subscription {name} from cluster {source}; the changes here begin after {position}\n");
    global.output.print(Report::empty().text(begun))?;
    if answer.source_went_back && answer.keeps_lost_writes {
        print_note("note: the writes that the source has lost stay here; if it subscribes to them, resync there too");
    } else if answer.source_went_back {
        print_note("note: the writes that the source has lost are removed here too");
    }

    let mut text = String::new();
    if wait {
        subscription = follow_copy(client, &name, global.timeout.map(|timeout| timeout.0)).await?;
        text = format!("copied {}, {}\n", counted(subscription.copied_keys, "key"), outcome_text(&subscription));
    }
    if !wait {
        print_note(
            "note: after the copy, `understudy subscription list` names the keys that still differ from the source",
        );
    } else if let Some(differing) = differing_text(&subscription) {
        print_note(format!("warning: the resync {differing}"));
        if source_wins {
            print_note("note: these keys have a lease here, or were written during the resync");
        } else if !answer.keeps_lost_writes
            && let Ok(advice) = advice(client, &subscription).await
        {
            print_note(format!("note: {advice}"));
        }
    }
    if wait
        && subscription.removed_keys > 0
        && let Ok(cluster) = client.system_id().await
    {
        let preview = command_for(cluster, format!("undo --since {position} --include-subscribed"));
        print_note(format!(
            "note: to preview an undo of the resync and of all other commits since it began: {preview}"
        ));
    }

    let mut json = subscription_json(&subscription);
    json["first_position"] = json!(answer.position);
    json["source_went_back"] = answer.source_went_back.into();
    json["keeps_lost_writes"] = answer.keeps_lost_writes.into();
    Ok(Report::new(text, json))
}

/// What to do about keys that differ.
async fn advice(client: &Client, subscription: &v1::Subscription) -> anyhow::Result<String> {
    let listed = client.list_slots().await?;
    if listed.slots.iter().any(|slot| slot.subscriber == subscription.source_system_id) {
        return Ok(
            "the source also subscribes to this cluster, and may have yet to copy these keys; if it does not copy \
                   their range, see --source-wins"
                .to_owned(),
        );
    }

    let command =
        command_for(&listed.system_id, format!("subscription resync {} --source-wins --wait", subscription.name));
    Ok(format!(
        "if only the source is meant to write here, this overwrites these keys, and removes all that the source lacks or \
         has lost: {command}"
    ))
}

pub(super) fn outcome_text(subscription: &v1::Subscription) -> String {
    let removed = counted(subscription.removed_keys, "key");
    format!("removed or set back {removed}, and kept {} that the source lacked", subscription.kept_keys)
}

/// `None` if no key is known to differ.
pub(super) fn differing_text(subscription: &v1::Subscription) -> Option<String> {
    let count = subscription.differing_keys.filter(|count| *count > 0)?;
    let quoted = |key: &[u8]| format!("\"{}\"", convert::escape(key, KEY_CHARS_MAX));
    let examples: Vec<String> = subscription.differing_examples.iter().map(|key| quoted(key)).collect();

    let link = match examples.len() as u64 {
        0 => "",
        shown if shown < count => ", such as ",
        _ => ": ",
    };
    Some(format!("left {} different from the source{link}{}", counted(count, "key"), examples.join(", ")))
}
