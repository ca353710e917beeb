//! The table `rollout`: checks before a tool such as Helm replaces the servers.
//!
//! The tool describes what is installed in small files, such as the keys of a mounted ConfigMap. Any of them may be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use understudy_api::status::present_and_future_voters;
use understudy_api::v1;
use understudy_rules::state::majority;
use understudy_server::config::check_file;
use understudy_types::NodeName;

use super::NotYet;
use super::members::{Members, runs};
use crate::exit::UsageError;
use crate::input::read_text;
use crate::output::print_note;

/// With fewer voters, every restart costs the majority.
const VOTERS_MIN: usize = 3;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Rollout {
    /// Where relative paths begin.
    #[serde(skip)]
    pub dir: PathBuf,
    /// The owner takes over what this file has recorded before it had one.
    pub adopt: bool,
    revision: Option<Revision>,
    settings_file: Option<PathBuf>,
    members_file: Option<PathBuf>,
    server_config: Option<PathBuf>,
    keep: Vec<Keep>,
    restart: Option<Restart>,
}

/// The tool writes `value` into `file` when it installs the rollout of this file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct Revision {
    file: PathBuf,
    value: String,
}

#[derive(Debug, thiserror::Error)]
#[error("this file is not of the installed revision, so it is not applied")]
pub struct SupersededError;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct Keep {
    file: PathBuf,
    /// `None` if the file must not exist. It is not read then, so it may be a secret.
    value: Option<String>,
    advice: String,
}

/// Unless `file` has `value`, the members in `order` restart, each after the one before it is back.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct Restart {
    file: PathBuf,
    value: String,
    order: Vec<NodeName>,
    /// Also refuses if servers run and cannot be asked.
    #[serde(default)]
    strict: bool,
    advice: String,
}

impl Rollout {
    fn installed(&self, file: &Path) -> anyhow::Result<Option<String>> {
        let path = self.dir.join(file);
        if !path.try_exists().with_context(|| format!("cannot read {}", path.display()))? {
            return Ok(None);
        }
        Ok(Some(read_text(&path)?.trim().to_owned()))
    }

    pub fn installed_settings(&self) -> anyhow::Result<BTreeSet<String>> {
        let Some(file) = &self.settings_file else { return Ok(BTreeSet::new()) };
        Ok(self.installed(file)?.unwrap_or_default().split_whitespace().map(str::to_owned).collect())
    }

    pub fn is_installed(&self) -> anyhow::Result<bool> {
        self.members_file.as_ref().map_or(Ok(true), |file| Ok(self.installed(file)?.is_some()))
    }

    pub fn lacks_revision(&self) -> anyhow::Result<bool> {
        self.revision.as_ref().map_or(Ok(false), |revision| Ok(self.installed(&revision.file)?.is_none()))
    }

    pub fn check_revision(&self) -> anyhow::Result<()> {
        let Some(Revision { file, value }) = &self.revision else { return Ok(()) };
        ensure!(self.installed(file)?.as_deref() == Some(value.trim()), SupersededError);
        Ok(())
    }

    pub fn check_files(&self) -> anyhow::Result<()> {
        for Keep { file, value, advice } in &self.keep {
            let Some(value) = value else {
                ensure!(!self.dir.join(file).try_exists()?, "{advice}");
                continue;
            };
            if let Some(installed) = self.installed(file)? {
                ensure!(installed == value.trim(), "the rollout must keep {installed}; {advice}");
            }
        }

        if let Some(file) = &self.server_config {
            let errors: Vec<String> = check_file(&self.dir.join(file)).errors.iter().map(ToString::to_string).collect();
            ensure!(errors.is_empty(), UsageError(format!("the servers could not start: {}", errors.join("; "))));
        }
        Ok(())
    }

    /// Lets a rollout begin without a cluster, because it may be the repair. It must not stop servers that are still voters.
    pub fn skip(&self, members: &Members, why: &anyhow::Error, may_work: bool) -> anyhow::Result<()> {
        if let Some(file) = &self.members_file {
            let installed = self.installed(file)?.unwrap_or_default();
            let installed: BTreeSet<NodeName> =
                installed.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
            ensure!(
                installed == members.names,
                "cannot change the members; repair the cluster first, with the same members: {why:#}"
            );
        }
        if let Some(Restart { strict: true, advice, .. }) = self.due_restart()?
            && may_work
        {
            bail!(
                "cannot check that the running servers survive their restarts; check them yourself, and {advice}: {why:#}"
            );
        }
        print_note(format!("warning: nothing is prepared, and the rollout may repair this: {why:#}"));
        Ok(())
    }

    pub fn check_restarts(&self, members: &Members, status: &v1::StatusResponse) -> anyhow::Result<()> {
        self.due_restart()?.map_or(Ok(()), |restart| restart.check(members, status))
    }

    fn due_restart(&self) -> anyhow::Result<Option<&Restart>> {
        let Some(restart) = &self.restart else { return Ok(None) };
        Ok((self.installed(&restart.file)?.as_deref() != Some(restart.value.trim())).then_some(restart))
    }
}

impl Restart {
    fn check(&self, members: &Members, status: &v1::StatusResponse) -> anyhow::Result<()> {
        let mut is_up: BTreeMap<NodeName, bool> = BTreeMap::new();
        for voter in status.members.iter().filter(|member| member.voter && !members.removes(&member.name)) {
            is_up.insert(voter.name.parse()?, runs(voter) && voter.state() != v1::MemberState::StaysOut);
        }

        // A new member may never start, so no restart relies on it. Until it votes, it does not raise the majority either.
        let is_non_voter = |name: &NodeName| status.members.iter().any(|it| it.non_voter && name.matches(&it.name));
        let new: Vec<&NodeName> =
            members.names.iter().filter(|name| !is_up.contains_key(*name) && !is_non_voter(name)).collect();
        if is_up.len() + new.len() < VOTERS_MIN || present_and_future_voters(status).count() == 1 {
            return Ok(());
        }

        for name in &self.order {
            let Some(&is_running) = is_up.get(name) else { continue };
            let down: Vec<&NodeName> = is_up.iter().filter(|(_, is_up)| !**is_up).map(|(name, _)| name).collect();
            if is_running && is_up.len() - down.len() == majority(is_up.len()) {
                let (remedy, missing) = if down.is_empty() { ("add", new) } else { ("bring back", down) };
                bail!(NotYet(format!(
                    "the restart of {name} would cost the cluster its majority; {remedy} {} first, or {}",
                    missing.into_iter().map(NodeName::as_str).collect::<Vec<_>>().join(", "),
                    self.advice
                )));
            }
            is_up.insert(name.clone(), true);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::apply::file::File;
    use crate::cluster::apply::members::tests::status;

    #[test]
    fn restarts_are_refused_only_if_they_cost_a_majority_that_could_be_kept() {
        for (voters, order, is_allowed) in [
            ("a b c", "c b a", true),
            ("a! b c", "c b a", false),
            ("a b c!", "c b a", true),
            ("a b witness!", "b a", false),
            ("a! b c d e", "e d c b a", true),
            ("a! b c old older", "c b a", false),
            ("a! b c", "e d c b a", false),
            ("a b c", "e d c b a", true),
            ("a b old", "c b a", false),
            ("a b", "c b a", false),
            ("a", "c b a", true),
            ("a", "a", true),
        ] {
            let names = Vec::from_iter(order.split(' '));
            let members =
                File::parse(&format!("[members]\nnames = {names:?}\nremove = ['old', 'older']")).unwrap().members;
            let order = order.split(' ').map(|name| name.parse().unwrap()).collect();
            let restart =
                Restart { file: PathBuf::new(), value: String::new(), order, strict: false, advice: String::new() };
            assert_eq!(restart.check(&members, &status(voters)).is_ok(), is_allowed, "{voters}");
        }
    }

    #[test]
    fn the_checks_compare_with_what_is_installed() {
        let text = "members.names = ['a', 'b', 'c']\n[rollout]\nmembers_file = 'members'\n\
                    keep = [{ file = 'key', advice = 'keep it' }, { file = 'tls', value = 'on', advice = 'restore' }]\n\
                    restart = { file = 'image', value = '2', order = ['c'], strict = true, advice = '' }\n\
                    revision = { file = 'revision', value = '2' }";
        let dir = tempfile::tempdir().unwrap();
        let install = |name, text| std::fs::write(dir.path().join(name), text).unwrap();
        install("file", text);
        let File { rollout, members, .. } = File::read(&dir.path().join("file"), true).unwrap();
        assert!(!rollout.is_installed().unwrap());

        rollout.check_files().unwrap();
        install("tls", "off\n");
        assert_eq!(rollout.check_files().unwrap_err().to_string(), "the rollout must keep off; restore");
        install("key", "hidden");
        assert_eq!(rollout.check_files().unwrap_err().to_string(), "keep it");

        rollout.check_restarts(&members, &status("a! b c")).unwrap_err();
        install("image", "2");
        rollout.check_restarts(&members, &status("a! b c")).unwrap();

        let outage = anyhow::anyhow!("no majority");
        install("members", "c b a");
        rollout.skip(&members, &outage, true).unwrap();
        install("image", "1");
        rollout.skip(&members, &outage, true).unwrap_err();
        rollout.skip(&members, &outage, false).unwrap();
        install("members", "a b c d e");
        rollout.skip(&members, &outage, false).unwrap_err();

        assert!(rollout.check_revision().unwrap_err().is::<SupersededError>());
        install("revision", "2");
        rollout.check_revision().unwrap();
        install("revision", "3");
        assert!(rollout.check_revision().unwrap_err().is::<SupersededError>());
    }
}
