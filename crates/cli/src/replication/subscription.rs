//! `understudy subscription`.

pub mod args;
mod conflicts;
mod create;
mod resync;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};
use understudy_api::{convert, v1};
use understudy_client::{CallError, Client, Reason};
use understudy_types::{ReplicationName, SystemId, command_for};

use self::args::{SourceArgs, SubscriptionCommand};
use crate::args::Global;
use crate::connect::user_name;
use crate::data::kv::range::{ranges_cell, ranges_json};
use crate::exit::UsageError;
use crate::output::{
    Report, Table, bytes_text, duration_text, insert_bytes, one_line, position_text, print_note, value_or_dash,
};

pub async fn run(client: &Client, global: &Global, command: SubscriptionCommand) -> anyhow::Result<Report> {
    match command {
        SubscriptionCommand::Create(args) => create::run(client, global, *args).await,
        SubscriptionCommand::Resync(args) => resync::run(client, global, *args).await,
        SubscriptionCommand::List => {
            let all = client.list_subscriptions().await?.subscriptions;
            // The id takes a while if a node is frozen.
            let has_advice = all.iter().any(|it| it.stale_changes > 0);
            let cluster = if has_advice { client.system_id().await? } else { SystemId::default() };
            Ok(Report::new(table(cluster, &all), all.iter().map(subscription_json).collect::<Value>()))
        }
        SubscriptionCommand::Wait { position, name } => {
            let request = v1::WaitForSubscriptionRequest { name: or_empty(name), position: position.map(Into::into) };
            wait(client, request, global.options().deadline).await
        }
        SubscriptionCommand::Conflicts { name, limit } => conflicts::list(client, or_empty(name), limit.into()).await,
        SubscriptionCommand::Pause { name } => {
            let request = v1::PauseSubscriptionRequest { name: name.to_string() };
            Ok(changed("paused", client.pause_subscription(request).await?))
        }
        SubscriptionCommand::Resume { name, source } => {
            let source = (!source.from.is_empty()).then(|| source_of(*source)).transpose()?;
            let request = v1::ResumeSubscriptionRequest { name: name.to_string(), source };
            Ok(changed("resumed", client.resume_subscription(request).await?))
        }
        SubscriptionCommand::Drop { name, keep_slot, if_exists } => {
            // Afterwards, nothing tells which cluster has the slot.
            let listed = match client.list_subscriptions().await {
                Err(CallError::Refused(_)) => Vec::new(),
                listed => listed?.subscriptions,
            };
            let source = listed.iter().find(|it| it.name == name.as_str()).map_or("", |it| &it.source_system_id);

            let request = v1::DropSubscriptionRequest { name: name.to_string(), keep_slot, ..Default::default() };
            let dropped = match client.drop_subscription(request).await {
                Err(error) if if_exists && error.reason() == Some(Reason::UnknownSubscription) => {
                    return Ok(Report::unchanged(&format!("there is no subscription {name}")));
                }
                dropped => dropped?,
            };
            let slot = Some(dropped.kept_slot).filter(|slot| !slot.is_empty());
            if let Some(slot) = &slot {
                let drop = command_for(source, format!("slot drop {slot}"));
                print_note(format!("note: the source may still keep WAL; there, run `{drop}`"));
            }
            let expiry = if keep_slot {
                "and no copied key ever expires"
            } else {
                "with the expiry that they have on the source"
            };
            Ok(Report::new(
                format!("dropped subscription {name}; its keys stay, {expiry}\n"),
                json!({ "name": name.as_str(), "kept_slot": slot }),
            ))
        }
    }
}

/// An empty name means the only subscription.
fn or_empty(name: Option<ReplicationName>) -> String {
    name.map(|name| name.to_string()).unwrap_or_default()
}

async fn wait(client: &Client, request: v1::WaitForSubscriptionRequest, timeout: Duration) -> anyhow::Result<Report> {
    let reached = client.wait_for_subscription(request, timeout).await?;
    let token = convert::token(&reached.token)?.map(|token| token.to_string());
    let text = format!("applied the source's commits up to {}\n", position_text(reached.applied));
    Ok(Report::new(text, json!({ "applied": reached.applied, "token": token })))
}

fn changed(done: &str, answer: v1::SubscriptionChanged) -> Report {
    let it = answer.subscription.unwrap_or_default();
    let text = format!("{done} subscription {} at {} of the source\n", one_line(&it.name), position_text(it.applied));
    Report::new(text, subscription_json(&it))
}

fn source_of(args: SourceArgs) -> anyhow::Result<v1::SubscriptionSource> {
    // The exit code is that for any other invalid name, which the server refuses.
    let user = user_name(&args.from_user.unwrap_or_default(), "--from-user", "--from-password-file")
        .map_err(|UsageError(text)| anyhow::Error::msg(text))?;

    let path = |path: Option<PathBuf>| path.map_or_else(|| Ok(String::new()), |path| path_for_servers(&path));
    Ok(v1::SubscriptionSource {
        endpoints: args.from,
        user,
        password_file: path(args.from_password_file)?,
        tls: args.from_tls,
        tls_ca_file: path(args.from_tls_ca)?,
        tls_cert_file: path(args.from_tls_cert)?,
        tls_key_file: path(args.from_tls_key)?,
    })
}

/// The servers have other working directories than this command.
fn path_for_servers(path: &Path) -> Result<String, UsageError> {
    let refused = |why: &str| UsageError(format!("cannot use \"{}\": {why}", path.display()));
    if path == Path::new("-") || path.starts_with("/dev/stdin") || path.starts_with("/dev/fd") {
        return Err(refused("the servers read this file for each connection; give the path of a file that they have"));
    }
    let absolute = std::path::absolute(path).map_err(|error| refused(&format!("{error}; give an absolute path")))?;
    absolute.into_os_string().into_string().map_err(|_| refused("the path is not UTF-8; rename the file"))
}

fn table(cluster: SystemId, subscriptions: &[v1::Subscription]) -> String {
    if subscriptions.is_empty() {
        return "no subscriptions\n".to_owned();
    }

    let table = Table::of(subscriptions)
        .text("SUBSCRIPTION", |it| &it.name)
        .text("STATE", |it| it.state())
        .text("KEYS", |it| ranges_cell(&it.keys))
        .text("APPLIED", |it| position_text(it.applied))
        .number("LAG", |it| value_or_dash(it.newest.map(|_| bytes_text(it.lag_bytes))))
        .number("STALENESS", |it| value_or_dash(it.staleness.and_then(convert::duration).map(duration_text)))
        .number("COMMITS", |it| it.applied_commits)
        .number("CONFLICTS", |it| it.conflicts)
        .number("DROPPED", |it| it.dropped_changes)
        .text("SOURCE", |it| it.source.as_ref().map(|source| source.endpoints.join(",")).unwrap_or_default());

    let mut remarks = String::new();
    for it in subscriptions {
        let remark = remark(cluster, it);
        if !remark.is_empty() {
            remarks += &format!("\n{}", one_line(&format!("{}: {remark}", it.name)));
        }
    }
    format!("{}{remarks}{}", table.render(), if remarks.is_empty() { "" } else { "\n" })
}

/// Empty if there is nothing to say.
fn remark(cluster: SystemId, it: &v1::Subscription) -> String {
    if !it.reason.is_empty() {
        it.reason.clone()
    } else if it.state() == v1::SubscriptionState::Copying {
        copied_text(it)
    } else if it.stale_changes > 0 {
        let resync = command_for(cluster, format!("subscription resync {}", it.name));
        format!("it has copies that the source no longer has; run `{resync}`")
    } else if let Some(differing) = resync::differing_text(it) {
        format!("its last resync {}; it {differing}", resync::outcome_text(it))
    } else if it.removed_keys > 0 || it.kept_keys > 0 {
        format!("its last resync {}", resync::outcome_text(it))
    } else {
        String::new()
    }
}

fn copied_text(subscription: &v1::Subscription) -> String {
    match (subscription.copied_keys, subscription.keys_to_copy) {
        (copied, total) if copied < total => format!("{copied} of about {total} keys are copied"),
        (copied, _) => format!("{copied} keys are copied"),
    }
}

fn subscription_json(subscription: &v1::Subscription) -> Value {
    let example = |key| {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", key);
        object
    };

    let mut json = json!(subscription);
    json["differing_examples"] = subscription.differing_examples.iter().map(example).collect();
    json["keys"] = ranges_json(&subscription.keys);
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_get_absolute_paths_of_files() {
        let here = std::env::current_dir().unwrap();
        assert_eq!(Path::new(&path_for_servers(Path::new("ca.crt")).unwrap()), here.join("ca.crt"));
        assert_eq!(path_for_servers(Path::new("/etc/ca.crt")).unwrap(), "/etc/ca.crt");
        for path in ["-", "/dev/fd/63"] {
            assert!(path_for_servers(Path::new(path)).unwrap_err().0.contains("the servers read"), "{path}");
        }
    }

    #[test]
    fn a_reason_from_the_source_stays_on_its_line() {
        let state = v1::SubscriptionState::Stopped.into();
        let stopped = v1::Subscription { name: "s".into(), state, reason: "a\nb\x1b".into(), ..Default::default() };
        let table = table(SystemId::new(7), &[stopped]);
        assert!(table.contains(" stopped ") && table.ends_with("\n\ns: a\\nb\\x1b\n"), "{table}");
    }
}
