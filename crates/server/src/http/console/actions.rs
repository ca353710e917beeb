//! The login, and the calls that change the cluster.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::json;
use understudy_api::v1;
use understudy_api::v1::create_backup_response::Event;
use understudy_types::unix_ms;
use zeroize::Zeroizing;

use super::call::{Answer, Call, answer};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    user: String,
    password: String,
}

pub async fn login(Call { console, from, arguments, .. }: Call<Login>) -> Answer {
    let (token, _) = console.logins.log_in(&from, &arguments.user, Zeroizing::new(arguments.password)).await?;
    answer(&json!({ "token": token.expose() }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Switchover {
    to: String,
    /// The timeline that the operator has seen, so that a late click does not move the next primary.
    from_timeline: u32,
}

pub async fn switchover(Call { console, caller, arguments, .. }: Call<Switchover>) -> Answer {
    console.check_may_change()?;
    let Switchover { to, from_timeline } = arguments;
    answer(&console.admin.switchover(&caller, v1::SwitchoverRequest { to, from_timeline }).await?)
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Set {
    settings: HashMap<String, String>,
    reset: Vec<String>,
}

pub async fn set(Call { console, caller, arguments, .. }: Call<Set>) -> Answer {
    console.check_may_change()?;
    let Set { settings, reset } = arguments;
    answer(
        &console.admin.set_settings(&caller, v1::SetSettingsRequest { settings, reset, ..Default::default() }).await?,
    )
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Backup {
    label: String,
}

#[derive(Clone, Serialize)]
pub struct BackupOutcome {
    ended_ms: i64,
    /// Empty after a failure.
    id: String,
    /// Empty after a success.
    problem: String,
}

/// Returns when the backup has begun. It continues without the page; `status` shows its progress, and the overview its outcome.
pub async fn backup(Call { console, caller, arguments, .. }: Call<Backup>) -> Answer {
    console.check_may_change()?;
    let request = v1::CreateBackupRequest { label: arguments.label, ..Default::default() };
    let mut messages = console.shared.backups.create_backup(&caller, request).await?;
    *console.backup.lock() = None;
    tokio::spawn(async move {
        while let Some(message) = messages.recv().await {
            let (id, problem) = match message.map(|message| message.event) {
                Ok(Some(Event::Finished(backup))) => (backup.id, String::new()),
                Ok(Some(Event::Progress(_)) | None) => continue,
                Err(status) => (String::new(), status.message().to_owned()),
            };
            *console.backup.lock() = Some(BackupOutcome { ended_ms: unix_ms(), id, problem });
        }
    });
    answer(&json!({}))
}
