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
use understudy_rules::access::{Access, Credentials, Name};
use understudy_rules::settings::Settings;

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
    steps.extend(access::plan(file, found, &mut record)?.into_iter().map(Step::Access));

    if let Some(stored) = &found.managed {
        let Record { mut during, mut after, .. } = record;
        let differs = |old: Option<&String>, new: &str| old.map_or("", String::as_str) != new;
        after.retain(|table, text| differs(during.get(table).or(stored.get(table)), text));
        during.retain(|table, text| differs(stored.get(table), text));
        if !during.is_empty() {
            steps.insert(0, Step::Remember(during));
        }
        if !after.is_empty() {
            steps.push(Step::Remember(after));
        }
    }
    Ok(steps)
}

/// Only resets settings, because new values may need the new servers. The resets cannot wait: old servers keep no record.
pub fn prepare(file: &File, found: &Found) -> anyhow::Result<Vec<Step>> {
    let step = settings::plan(file, found, &mut Record::of(found))?;
    Ok(Vec::from_iter(step.and_then(|step| settings::only_resets(step, file, found))))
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

    fn forget(&mut self, table: String) {
        self.after.insert(table, String::new());
    }
}

#[cfg(test)]
mod tests;
