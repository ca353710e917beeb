//! `understudy recover`: makes a new cluster of one survivor, without a server.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use understudy_api::convert::timestamp_from_micros;
use understudy_backup::salvage::intact::IntactPart;
use understudy_net::tls::TlsFiles;
use understudy_rules::replacement::{Intent, Request, RestoreMethod};
use understudy_server::config::find_certificates;
use understudy_server::recover::{ArchiveGain, Preview, RecoveryReport, Survivor};
use understudy_types::data_dir::IDENTITY;
use understudy_types::{SystemId, command_for};

use crate::args::Global;
use crate::backup::carried::{CarriedOver, RecoveryKind, names_note};
use crate::backup::report::{FirstNode, access_note, access_word, archive_note, losses, next_steps, shell_word};
use crate::backup::{IntentArgs, KeyFileArgs, RevisionArgs};
use crate::connect::{Connection, expected};
use crate::output::{Report, one_line, print_note};

const WITHOUT_USERS: &str = "\
warning: access control and the settings are gone with the Raft log. The new cluster admits everybody, and neither archives nor
makes backups until you set that up again. If the old cluster had an archive, a restore has both, and may have later commits.
";

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the survivor
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Make the new cluster; without this option, only the consequences are shown
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub intent: IntentArgs,
    /// Recover a node that has lost its Raft log; the new cluster has no access control, and the default settings
    #[arg(long)]
    pub without_users: bool,
    #[command(flatten)]
    pub key: KeyFileArgs,
    #[command(flatten)]
    pub revisions: RevisionArgs,
}

/// What the texts say about the survivor and its cluster.
struct Facts {
    name: String,
    others: Vec<String>,
    has_everything: bool,
    /// The old cluster has answered the claim, and its last commits have arrived.
    is_handed_over: bool,
    /// The command that restores the cluster; `None` if it has no archive.
    restore: Option<String>,
    /// The option with which that command also gets the commits of the survivor; empty if it has no WAL of the cluster.
    with_wal: String,
}

impl Facts {
    fn is_complete(&self, gain: &ArchiveGain) -> bool {
        self.is_handed_over || (self.has_everything && !gain.is_behind)
    }

    fn loss(&self, gain: &ArchiveGain) -> String {
        let (name, others) = (&self.name, self.others.join(", "));
        match (&self.restore, &gain.problem) {
            _ if self.is_handed_over => "nothing is lost up to the demotion or fence of the old cluster".to_owned(),
            _ if self.is_complete(gain) => format!("{name} has every acknowledged commit"),
            _ if others.is_empty() && gain.until.is_some() => {
                format!("commits that are neither in the WAL of {name} nor in the archive are lost")
            }
            _ if others.is_empty() => format!("commits that are missing in the WAL of {name} are lost"),
            (None, _) => format!("commits that only {others} have are lost permanently"),
            (Some(_), None) => format!("commits that only {others} have, and that are not in the archive, are lost"),
            (Some(_), Some(_)) => format!("it may lack commits of {others}"),
        }
    }

    fn users_may_be_outdated(&self, gain: &ArchiveGain) -> bool {
        gain.users_unchecked && !self.others.is_empty()
    }

    /// Empty if the users are known to be the newest.
    fn users_warning(&self, gain: &ArchiveGain) -> String {
        if !self.users_may_be_outdated(gain) {
            return String::new();
        }
        format!(
            "warning: the users could not be compared with a repository, so a change that {} has missed is undone; check \
             \"understudy user list\" in the new cluster\n",
            self.name
        )
    }

    /// Valid until a recovery gives the WAL to the new cluster.
    fn restore_with_wal(&self) -> Option<String> {
        self.restore.as_ref().map(|restore| format!("{restore}{}", self.with_wal))
    }

    /// Empty if the command `restore` has nothing more.
    fn restore_advice(restore: Option<String>, gain: &ArchiveGain) -> String {
        let advice = |(problem, restore)| {
            format!(
                "\nThe archive may have later commits that this command cannot use: {problem}\n\
                 A restore may have them. It needs a new directory:\n  {restore}\n"
            )
        };
        gain.problem.as_deref().map(one_line).zip(restore).map(advice).unwrap_or_default()
    }
}

fn restore_command(survivor: &Survivor, system_id: SystemId, intent: Option<Intent>) -> Option<String> {
    let settings = survivor.settings();
    let source = match (settings.archive_url.as_str(), settings.archive_command.as_str()) {
        ("", "") => return None,
        ("", _) => "URL_OF_THE_BACKUPS --restore-command COMMAND".to_owned(),
        (url, _) if settings.archive_encryption => format!("{} --archive-key-file FILE", shell_word(url)),
        (url, _) => shell_word(url),
    };
    Some(format!(
        "understudy restore --from {source} --system-id {system_id} --data-dir DIR --{}",
        intent.unwrap_or(Intent::Replace).as_str()
    ))
}

pub async fn run(args: RecoverArgs, global: &Global) -> anyhow::Result<Report> {
    let dir = one_line(&args.data_dir.to_string_lossy());
    let path = args.data_dir.clone();
    anyhow::ensure!(
        path.join(IDENTITY).exists(),
        "{dir} has no data of a member of a cluster: it is another directory, or was recovered already and its server can be started"
    );
    let key_file = args.key.archive_key_file.clone();
    let mut survivor =
        tokio::task::spawn_blocking(move || Survivor::open(&path, key_file, args.without_users)).await??;
    expected::check(global.expect_cluster, survivor.identity().system_id, &dir, "--data-dir")?;
    let settings = survivor.settings();
    anyhow::ensure!(
        !settings.archive_encryption || settings.archive_url.is_empty() || args.key.archive_key_file.is_some(),
        "the repository is encrypted, and may have commits that this node lacks: give --archive-key-file; if the key is lost, give a new one"
    );

    let connection = Connection::of(global).unwrap_or_default();
    let (cert, key) = connection.certificate.unzip();
    let files = TlsFiles { cert, key, ca: connection.ca, crl: None };
    survivor.certificates = find_certificates(&survivor.identity().name, files, crate::server::environment());

    let system_id = survivor.identity().system_id;
    let intent = args.intent.get();
    let wal_dir = survivor.wal_dir().map(|dir| shell_word(&dir.to_string_lossy()));
    let facts = Facts {
        name: survivor.identity().name.to_string(),
        others: survivor.others(),
        has_everything: survivor.has_everything(),
        is_handed_over: false,
        restore: restore_command(&survivor, system_id, intent),
        with_wal: wal_dir.map(|dir| format!(" --unfinished-dir {dir}")).unwrap_or_default(),
    };
    let request = Request {
        method: RestoreMethod::Recover,
        intent,
        accepts_loss: args.intent.allow_data_loss,
        named: Default::default(),
        has_target: false,
    };
    let decided = survivor.check(&request).await;
    if args.yes {
        decided?;
        recover(survivor, facts, &args, &request).await
    } else {
        let warnings = decided.unwrap_or_else(|why| vec![format!("--yes would be refused: {why}")]);
        losses(false, &warnings).lines().for_each(print_note);
        Ok(preview(&survivor, &facts, &dir, &args, &warnings).await)
    }
}

async fn preview(survivor: &Survivor, facts: &Facts, dir: &str, args: &RecoverArgs, warnings: &[String]) -> Report {
    let without_users = args.without_users;
    let Facts { name, others, .. } = facts;
    let Preview { last, intact, gain } = survivor.preview().await;
    let (lsn, time) = last.map(|(_, last)| (last.lsn, timestamp_from_micros(last.time_us).to_string())).unzip();
    let json = json!({
        "name": name,
        "others": others,
        "complete": intact.is_ok() && facts.is_complete(&gain),
        "end_timeline": last.map(|(timeline, _)| timeline),
        "end_lsn": lsn,
        "end_time": time,
        "archive_end_lsn": gain.until.map(|until| until.lsn),
        "archive_problem": gain.problem,
        "users_may_be_outdated": facts.users_may_be_outdated(&gain),
        "without_users": without_users,
        "rebuilds_store": matches!(intact, Ok(IntactPart::CompleteWal { .. })),
        "data_problem": intact.as_ref().err(),
        "warnings": warnings,
    });

    let damage = match intact {
        Ok(IntactPart::StoreAndWal) => survivor.damage().map_or_else(String::new, |found| {
            format!("\nThe data of {name} is damaged, and parts of it may be unreadable: {}\n", one_line(found))
        }),
        Ok(IntactPart::CompleteWal { store_fault }) => {
            format!(
                "\nThe store will be rebuilt from the complete WAL, and its files kept: {}\n",
                one_line(&store_fault)
            )
        }
        Err(why) => {
            let restore =
                facts.restore_with_wal().map(|command| format!("A restore needs a new directory:\n  {command}\n"));
            let text = format!("{dir} cannot be recovered: {}\n{}", one_line(&why), restore.unwrap_or_default());
            return Report::new(text, json);
        }
    };
    let reach = match last.zip(time) {
        Some(((timeline, last), time)) => format!(
            "Its WAL reaches up to {} on timeline {timeline}, written at {time}.\n\
             Of several survivors, take the one with the highest timeline, and then with the highest LSN.",
            last.lsn
        ),
        None => "It has no WAL that shows how far its data reaches.".to_owned(),
    };
    let (archived, source) = match gain.until {
        Some(until) => {
            (format!("The archive continues up to {until}; this WAL is replayed first.\n"), "and the archive")
        }
        None => (String::new(), "alone"),
    };
    let with_others = if others.is_empty() { String::new() } else { format!(" with {}", others.join(", ")) };
    let (system_id, loss) = (survivor.identity().system_id, facts.loss(&gain));
    let advice = Facts::restore_advice(facts.restore_with_wal(), &gain);
    let users = if without_users { WITHOUT_USERS.to_owned() } else { facts.users_warning(&gain) };
    let fenced = match args.intent.is_copy() {
        true => "The old cluster is not affected.",
        false => "It fences the old cluster; never start the other nodes with their old data again.",
    };
    let text = format!(
        "{dir} is the data of {name}, a member of cluster {system_id}{with_others}.\n\
         If a majority of them can still be started, do that instead: nothing is lost then.\n\n\
         {reach}\n{archived}\
         A new cluster with the data of {name} {source}: {loss}.\n{users}{damage}{advice}\n\
         To make the new cluster, repeat the command with --yes. {fenced}\n"
    );
    Report::new(text, json)
}

async fn recover(survivor: Survivor, facts: Facts, args: &RecoverArgs, request: &Request) -> anyhow::Result<Report> {
    let recovered = survivor.recover(request, args.revisions.bump_revision, print_note).await;
    let recovered = recovered.map_err(|error| match facts.restore_with_wal() {
        Some(restore) => {
            let error = understudy_types::text::with_causes(&error);
            anyhow::anyhow!("{error}; or restore the cluster into a new directory: {restore}")
        }
        None => error.into(),
    })?;
    // After a refusal, a restore is no way out: it would make a second primary, too.
    let RecoveryReport { cluster: new, is_complete, intact, old_store, gain, leftovers, kept_slots, warnings } =
        recovered?;
    let facts = &Facts { is_handed_over: is_complete, ..facts };
    let Facts { name, restore, .. } = facts;
    let rebuilds_store = matches!(intact, IntactPart::CompleteWal { .. });
    let old_store = old_store.map(|path| path.display().to_string());
    let kept_slots: Vec<String> = kept_slots.iter().map(ToString::to_string).collect();
    let going_on = names_note("these slots go on", Some(&kept_slots), "a consumer that has seen a lost commit stops");
    let carried =
        leftovers.map_or_else(|why| CarriedOver::unreadable(&why), |found| CarriedOver::of(new.system_id, &found));

    let json = json!({
        "name": name,
        "system_id": new.system_id.to_string(),
        "complete": facts.is_complete(&gain),
        "end_lsn": new.end.lsn,
        "archive_problem": gain.problem,
        "access": access_word(&new),
        "users_may_be_outdated": facts.users_may_be_outdated(&gain),
        "without_users": args.without_users,
        "rebuilds_store": rebuilds_store,
        "old_store": old_store,
        "kept_slots": kept_slots,
        "warnings": warnings,
    });

    let kept = old_store.map(|path| format!("; the old one is kept in {}", one_line(&path))).unwrap_or_default();
    let rebuilt = if rebuilds_store { format!("the store was rebuilt from the WAL{kept}\n") } else { String::new() };
    let users = match args.without_users {
        true => WITHOUT_USERS.to_owned(),
        false => access_note(&new, !facts.users_may_be_outdated(&gain)) + &facts.users_warning(&gain),
    };
    let add = command_for(new.system_id, "members admit NAME");
    let archived = if gain.until.is_some() { " and of the archive" } else { "" };
    let text = format!(
        "{rebuilt}the data of {name}{archived} up to {} belongs to the new cluster {}; {}\n{}{}{}{}{}\
         with TLS, a node with the name of a former member also needs: {add}\n",
        new.end,
        new.system_id,
        facts.loss(&gain),
        losses(false, &warnings) + &users,
        going_on + &carried.text(RecoveryKind::NewCluster),
        archive_note(&new.settings.archive_url, new.old_system_id, new.system_id),
        Facts::restore_advice(restore.clone(), &gain),
        next_steps(FirstNode::Stopped(&args.data_dir), &new.old_archive_command)
    );
    Ok(Report::new(text, carried.json(json)))
}

#[cfg(test)]
mod tests {
    use understudy_backup::restore::ReachableEnd;
    use understudy_types::Lsn;

    use super::*;

    #[test]
    fn commits_are_called_lost_only_if_no_archive_can_have_them() {
        let restore = Some("understudy restore".to_owned());
        let with_wal = " --unfinished-dir a/wal".to_owned();
        let facts = Facts {
            name: "a".to_owned(),
            others: vec!["b".to_owned()],
            has_everything: false,
            is_handed_over: false,
            restore,
            with_wal,
        };
        let unusable = ArchiveGain { problem: Some("it is away".to_owned()), ..ArchiveGain::default() };
        assert_eq!(facts.loss(&unusable), "it may lack commits of b");
        let advice = Facts::restore_advice(facts.restore_with_wal(), &unusable);
        assert!(advice.ends_with("\n  understudy restore --unfinished-dir a/wal\n"), "{advice}");
        let used = ArchiveGain {
            until: Some(ReachableEnd { lsn: Lsn::new(8), time_us: 0 }),
            is_behind: true,
            ..ArchiveGain::default()
        };
        let former_primary = Facts { has_everything: true, ..facts };
        assert!(former_primary.loss(&used).contains("that are not in the archive"));
        assert_eq!(Facts::restore_advice(former_primary.restore_with_wal(), &used), "");
        assert!(former_primary.is_complete(&unusable));
        assert!(!former_primary.is_complete(&ArchiveGain { is_behind: true, ..unusable }));
    }

    #[test]
    fn users_may_be_outdated_only_if_another_member_could_have_changed_them() {
        let facts = Facts {
            name: "a".to_owned(),
            others: vec!["b".to_owned()],
            has_everything: true,
            is_handed_over: false,
            restore: None,
            with_wal: String::new(),
        };
        let unchecked = ArchiveGain { users_unchecked: true, ..ArchiveGain::default() };
        assert!(facts.users_warning(&unchecked).contains("a change that a has missed"));
        assert_eq!(facts.users_warning(&ArchiveGain::default()), "");
        assert_eq!(Facts { others: Vec::new(), ..facts }.users_warning(&unchecked), "");
    }
}
