//! Plans the steps from what a cluster has to what a file says.
//!
//! A plan takes away only what an earlier file has given. The cluster records that for each table of the file. The first step adds
//! the new file to the record, and the last step drops the old one from it, so the record is complete wherever a run is killed.

mod access;
mod settings;
mod step;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use serde::Serialize;
use serde::de::DeserializeOwned;
use understudy_api::v1;
use understudy_rules::access::{Access, Credentials, Name};
use understudy_rules::settings::{Settings, apply_changes};
use understudy_types::ClusterVersion;

pub use self::access::check_access;
pub use self::step::{Step, setting_line, to_wire};
use super::file::File;

/// What the cluster has.
#[derive(Debug, Clone, PartialEq)]
pub struct Found {
    /// Without the credentials in commands.
    pub settings: Settings,
    /// The hashes of the passwords are empty.
    pub access: Access,
    /// The users whose password is that of the file.
    pub right_passwords: BTreeSet<Name>,
    /// JSON by table. `None` if the cluster version allows no record.
    pub managed: Option<BTreeMap<String, String>>,
    /// What the caller can prove besides a password. `None` if only the server can tell.
    pub caller: Option<Credentials>,
}

pub fn plan(file: &File, found: &Found) -> anyhow::Result<Vec<Step>> {
    let mut record = Record::of(found);
    let mut steps = Vec::from_iter(settings::plan(file, found, &mut record)?);
    steps.extend(access::plan(file, found, &mut record)?);
    Ok(record.around(steps))
}

/// The resets cannot wait for the end of a rollout, because old servers keep no record. New values do wait, unless writes or a
/// removal may depend on them.
pub fn prepare(file: &File, found: &Found, status: &v1::StatusResponse) -> anyhow::Result<Vec<Step>> {
    let mut record = Record::of(found);
    let step = settings::plan(file, found, &mut record)?;
    let (Some(Step::Configure { before, after }), Some(wanted)) = (step, &file.settings) else { return Ok(Vec::new()) };

    let is_urgent = !status.writable || !file.members.surplus(status).is_empty();
    let version = ClusterVersion::new(status.cluster_version);
    let mut early = after.clone();
    early.retain(|name, _| !wanted.contains_key(name) || (is_urgent && !settings::may_need_new_servers(name, version)));
    if early.is_empty() {
        return Ok(Vec::new());
    }

    // Some values are valid only together.
    let after = if apply_changes(&found.settings, &early).is_ok() { early } else { after };
    Ok(record.around(vec![Step::Configure { before, after }]))
}

pub fn settings_after(found: &Found, steps: &[Step]) -> anyhow::Result<Settings> {
    for step in steps {
        if let Step::Configure { after, .. } = step {
            return settings::changed(&found.settings, after);
        }
    }
    Ok(found.settings.clone())
}

/// What files have set: as the cluster has stored it, while the steps run, and after them.
struct Record<'a> {
    stored: Option<&'a BTreeMap<String, String>>,
    during: BTreeMap<String, String>,
    after: BTreeMap<String, String>,
}

impl<'a> Record<'a> {
    fn of(found: &'a Found) -> Self {
        Self { stored: found.managed.as_ref(), during: BTreeMap::new(), after: BTreeMap::new() }
    }

    fn get<T: DeserializeOwned>(&self, table: &str) -> anyhow::Result<Option<T>> {
        let text = self.stored.and_then(|stored| stored.get(table));
        text.map(|text| serde_json::from_str(text))
            .transpose()
            .with_context(|| format!("cannot read what an earlier file has set in [{table}]; use a newer binary"))
    }

    fn set<T: Serialize>(&mut self, table: &str, during: &T, after: &T) -> anyhow::Result<()> {
        self.during.insert(table.to_owned(), serde_json::to_string(during)?);
        self.after.insert(table.to_owned(), serde_json::to_string(after)?);
        Ok(())
    }

    /// Adds the steps that store the entries that differ.
    fn around(self, mut steps: Vec<Step>) -> Vec<Step> {
        let Self { stored: Some(stored), mut during, mut after } = self else { return steps };
        let differs = |old: Option<&String>, new: &str| old.map_or("", String::as_str) != new;
        after.retain(|table, text| differs(during.get(table).or(stored.get(table)), text));
        during.retain(|table, text| differs(stored.get(table), text));

        if !during.is_empty() {
            steps.insert(0, Step::Remember(during));
        }
        if !after.is_empty() {
            steps.push(Step::Remember(after));
        }
        steps
    }

    fn forget(&mut self, table: String) {
        self.after.insert(table, String::new());
    }
}

#[cfg(test)]
mod tests;
