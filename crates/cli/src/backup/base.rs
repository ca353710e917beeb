//! `understudy backup`: makes, lists, verifies and removes base backups.

pub mod args;
mod fetch;
mod list;
mod local;
mod progress;

use understudy_admin::backups::backup_list;
use understudy_admin::doctor::UNREADABLE_ADVICE;
use understudy_api::convert::duration_message;
use understudy_api::v1;
use understudy_api::v1::{create_backup_response, verify_backups_response};
use understudy_backup::repository::{Encryption, Repository};
use understudy_client::{Client, ClientError};
use understudy_types::SystemId;

use self::args::{BackupCommand, CreateBackupArgs};
pub use self::fetch::url_of;
use self::list::list_text;
use self::progress::BackupProgress;
use crate::exit::Exit;
use crate::output::{Report, bytes_text, counted, one_line, position_text, print_note, value_or_dash};

/// How much a command reads to find damage in a repository, where a cluster has `backup_check_size`.
const CHECK_BYTES: u64 = 1 << 30;

pub async fn run(
    command: BackupCommand,
    connect: impl AsyncFnOnce() -> anyhow::Result<Client>,
) -> anyhow::Result<Report> {
    match command {
        BackupCommand::Create(args) => create(&connect().await?, args).await,
        BackupCommand::List { search_time, repository } => {
            let list = match repository.open_to_read().await? {
                Some(repository) => backup_list(&repository, Some(search_time.0)).await?,
                None => connect().await?.list_restorable(search_time.0).await?,
            };
            Ok(Report::new(list_text(&list), &list))
        }
        BackupCommand::Verify { id, repository } => {
            let id = id.unwrap_or_default();
            let progress = BackupProgress::start();
            let summary = match repository.open_to_read().await? {
                Some(repository) => local::verify(&repository, &id, &progress).await?,
                None => verify(&connect().await?, &id, &progress).await?,
            };
            progress.finish();
            let exit = if summary.problems == 0 { Exit::Done } else { Exit::Failed };
            Ok(Report::new(summary_text(&summary), summary).exit(exit))
        }
        BackupCommand::Expire { keep, older_than, repository } => {
            let older_than = older_than.map(|age| duration_message(age.0));
            let request = v1::ExpireBackupsRequest { keep: keep.unwrap_or_default(), older_than };
            let expired = match repository.open().await? {
                Some(repository) => local::expire(&repository, request).await?,
                None => connect().await?.expire_backups(request).await?,
            };
            let exit = if expired.unreadable.is_empty() { Exit::Done } else { Exit::Failed };
            Ok(Report::new(expired_text(&expired), &expired).exit(exit))
        }
        BackupCommand::Rekey { from, archive_key_file, recipient } => {
            // All clusters in a repository share its key.
            let encryption = Encryption::with_key_file(Some(&archive_key_file));
            Repository::open(&from, SystemId::default(), encryption)?.rewrap_key(&recipient).await?;

            let others = if recipient.is_empty() { "" } else { " and those of --recipient" };
            let text = format!(
                "only the keys in {}{others} open {} now\n",
                one_line(&archive_key_file.to_string_lossy()),
                one_line(&from)
            );
            Ok(Report::new(text, serde_json::json!({ "url": from })))
        }
    }
}

async fn create(client: &Client, args: CreateBackupArgs) -> anyhow::Result<Report> {
    let progress = BackupProgress::start();
    let backup = match &args.to {
        Some(to) => fetch::fetch(client, &args, to, &progress).await?,
        None => create_in_repository(client, &args, &progress).await?,
    };
    progress.finish();
    if !backup.problem.is_empty() {
        print_note(format!("warning: {}; no other member could make it", backup.problem));
    }

    let text = created_text(&backup, &progress);
    if fetch::is_archive(args.to.as_deref()) {
        // The archive has gone to standard output.
        return Ok(Report::empty().notes([text.trim_end()]));
    }
    Ok(Report::new(text, backup))
}

async fn create_in_repository(
    client: &Client,
    args: &CreateBackupArgs,
    progress: &BackupProgress,
) -> anyhow::Result<v1::BackupInfo> {
    use create_backup_response::Event;
    let previous = client.list_backups().await.ok().and_then(|mut list| list.backups.pop()).map(|backup| backup.node);
    let rate_limit = args.rate_limit.unwrap_or_default();
    let request = v1::CreateBackupRequest { label: args.label.clone(), rate_limit, start_time: None };

    let mut failed = Vec::new();
    let mut events = client.create_backup(request.clone(), previous.as_deref()).await?;
    while let Some(message) = events.next().await.transpose() {
        match message.map(|message| message.event) {
            Ok(Some(Event::Progress(state))) => progress.update(&state),
            Ok(Some(Event::Finished(backup))) => return Ok(backup),
            Ok(None) => {}
            Err(ClientError::Unavailable { why }) => {
                failed.push(events.address().to_owned());
                let next = client.create_backup_without(request.clone(), previous.as_deref(), &failed).await;
                events = next.map_err(|_| ClientError::Unavailable { why: why.clone() })?;
                print_note(format!("warning: {}; trying another member", one_line(&why)));
            }
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("the node ended the backup without a result; run the command again: what was stored is reused")
}

async fn verify(client: &Client, id: &str, progress: &BackupProgress) -> anyhow::Result<v1::VerifySummary> {
    use verify_backups_response::Event;
    let mut events = client.verify_backups(id).await?;
    while let Some(message) = events.next().await? {
        match message.event {
            Some(Event::Progress(state)) => progress.update(&state),
            Some(Event::Problem(problem)) => progress.report(&problem),
            Some(Event::Finished(summary)) => return Ok(summary),
            None => {}
        }
    }
    anyhow::bail!("the node ended the verification without a result; run the command again")
}

fn created_text(backup: &v1::BackupInfo, progress: &BackupProgress) -> String {
    let reused = progress.reused_bytes();
    format!(
        "{}: {} in {} files from {}, {} of them reused; contains everything up to {} ({})\n",
        backup.id,
        bytes_text(backup.bytes),
        backup.files,
        backup.node,
        bytes_text(reused),
        position_text(backup.position),
        value_or_dash(backup.last_commit_time)
    )
}

fn unreadable_text(unreadable: &[String]) -> String {
    unreadable.iter().map(|why| format!("{}\n  -> {UNREADABLE_ADVICE}\n", one_line(why))).collect()
}

fn summary_text(summary: &v1::VerifySummary) -> String {
    let v1::VerifySummary { backups, files, segments, problems } = summary;
    let (backups, files) = (counted(*backups, "backup"), counted(*files, "file"));
    let read = format!("read {backups} with {files}, and {}", counted(*segments, "WAL segment"));
    match problems {
        0 => format!("no problems: {read}\n"),
        _ => format!(
            "problems: {problems}; {read}\n\
             a cluster that can write here stores again what it still has, or makes a new backup; \
             \"understudy backup list\" shows what can be restored\n"
        ),
    }
}

fn expired_text(expired: &v1::ExpireBackupsResponse) -> String {
    let mut text = match expired.removed.len() {
        0 if !expired.unreadable.is_empty() => "no backup was removed\n".to_owned(),
        0 => "no backup had to be removed\n".to_owned(),
        _ => format!("removed {}\n", expired.removed.join(", ")),
    };
    if expired.files + expired.segments > 0 {
        let size = bytes_text(expired.bytes);
        text += &format!("freed {size} of backups, and removed {}\n", counted(expired.segments, "WAL segment"));
    }
    if expired.pending_bytes > 0 {
        let size = bytes_text(expired.pending_bytes);
        text += &format!("{size} are kept for another day, because a restore or a backup may be using them\n");
    }
    text + &unreadable_text(&expired.unreadable)
}
