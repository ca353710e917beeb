//! What files have set. The cluster stores JSON for each table of a file, under the key `TABLE` or `OWNER/TABLE`.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use understudy_admin::check_record_size;
use understudy_types::limits::CLUSTER_REQUEST_BYTES_MAX;

use super::{CurrentState, File, Step, settings};
use crate::exit::UsageError;

/// What an entry adds to a request besides its texts.
const ENTRY_BYTES: usize = 16;

/// An empty text removes its entry.
type Entries = BTreeMap<String, String>;

pub(super) struct Record<'a> {
    stored: &'a Entries,
    /// The start of the keys of this file's owner.
    prefix: String,
    /// The whole record while the steps run.
    during: Entries,
    /// The entries that change after the steps.
    after: Entries,
}

impl<'a> Record<'a> {
    pub fn of(file: &File, found: &'a CurrentState) -> anyhow::Result<Self> {
        let mut record = Self {
            stored: &found.managed,
            prefix: file.owner.as_ref().map(|owner| format!("{owner}/")).unwrap_or_default(),
            during: found.managed.clone(),
            after: Entries::new(),
        };

        let is_first = file.follows_unowned || !record.during.contains_key(&record.key(settings::TABLE));
        if file.rollout.adopt && file.owner.is_some() && is_first {
            record.adopt(file)?;
        }
        Ok(record)
    }

    /// Moves what an earlier version of the file has recorded without an owner.
    fn adopt(&mut self, file: &File) -> anyhow::Result<()> {
        let users = file.users.keys().map(|name| format!("users.{name}"));
        for table in users.chain(file.roles.keys().map(|name| format!("roles.{name}"))) {
            if let Some(text) = self.during.get_mut(&table).map(std::mem::take) {
                self.during.insert(self.key(&table), text);
            }
        }

        let unowned = self.read(settings::TABLE)?.unwrap_or_default();
        let own = settings::adopted(file, &unowned);
        if !own.is_empty() {
            let rest = &unowned - &own;
            let rest = if rest.is_empty() { String::new() } else { serde_json::to_string(&rest)? };
            self.during.insert(settings::TABLE.to_owned(), rest);
            self.set(settings::TABLE, &own, &own)?;
        }
        Ok(())
    }

    fn key(&self, table: &str) -> String {
        format!("{}{table}", self.prefix)
    }

    /// Those of all owners.
    fn keys_of(&self, table: &str) -> Vec<String> {
        let is_of_table = |key: &&String| key.strip_suffix(table).is_some_and(|it| it.is_empty() || it.ends_with('/'));
        self.during.keys().filter(is_of_table).cloned().collect()
    }

    fn read<T: DeserializeOwned>(&self, key: &str) -> anyhow::Result<Option<T>> {
        let text = self.during.get(key).filter(|text| !text.is_empty());
        text.map(|text| serde_json::from_str(text))
            .transpose()
            .with_context(|| format!("cannot read what an earlier file has set in [{key}]; use a newer binary"))
    }

    pub fn own<T: DeserializeOwned>(&self, table: &str) -> anyhow::Result<Option<T>> {
        self.read(&self.key(table))
    }

    pub fn of_others<T: DeserializeOwned>(&self, table: &str) -> anyhow::Result<Vec<T>> {
        let own = self.key(table);
        self.keys_of(table).iter().filter(|key| **key != own).filter_map(|key| self.read(key).transpose()).collect()
    }

    pub fn set<T: Serialize>(&mut self, table: &str, during: &T, after: &T) -> anyhow::Result<()> {
        self.during.insert(self.key(table), serde_json::to_string(during)?);
        self.after.insert(self.key(table), serde_json::to_string(after)?);
        Ok(())
    }

    /// For all owners, because the user or role is removed.
    pub fn forget(&mut self, table: &str) {
        let keys = self.keys_of(table);
        self.after.extend(keys.into_iter().map(|key| (key, String::new())));
    }

    /// Adds the steps that store the entries that differ.
    pub fn around(self, steps: Vec<Step>) -> anyhow::Result<Vec<Step>> {
        let mut stored = self.stored.clone();
        let mut all = remember(&mut stored, self.during)?;
        all.extend(steps);
        all.extend(remember(&mut stored, self.after)?);
        Ok(all)
    }
}

/// Each step fits into one request.
fn remember(stored: &mut Entries, entries: Entries) -> anyhow::Result<Vec<Step>> {
    let mut entries = Vec::from_iter(entries);
    entries.retain(|(key, text)| stored.get(key).map_or("", String::as_str) != text);
    // An adopted entry leaves its old key right after it has the new one, and the settings, which end an adoption, come last.
    entries.sort_by_cached_key(|(key, text)| {
        let table = key.rsplit('/').next().map(str::to_owned);
        (std::cmp::Reverse(table), text.is_empty())
    });

    let mut requests: Vec<(usize, Entries)> = Vec::new();
    for (key, text) in entries {
        let bytes = ENTRY_BYTES + key.len() + text.len();
        ensure!(bytes <= CLUSTER_REQUEST_BYTES_MAX, UsageError(format!("[{key}] has too many grants; split the role")));
        match requests.last_mut() {
            Some((sum, request)) if *sum + bytes <= CLUSTER_REQUEST_BYTES_MAX => {
                *sum += bytes;
                request.insert(key, text);
            }
            Some(_) | None => requests.push((bytes, [(key, text)].into())),
        }
    }

    for (_, request) in &requests {
        check_record_size(stored, request).map_err(|error| UsageError(error.to_string()))?;
        stored.extend(request.clone());
        stored.retain(|_, text| !text.is_empty());
    }
    Ok(requests.into_iter().map(|(_, request)| Step::Remember(request)).collect())
}
