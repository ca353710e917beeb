//! What the two clusters must contain.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

/// The prefix of the keys that both clusters have. The other keys begin with the name of their site.
pub const SHARED: &str = "shared/";

#[derive(Default)]
pub struct Model {
    keys: RefCell<BTreeMap<String, String>>,
    writes: Cell<u64>,
    /// The highest fencing token and revision of each site, over all its lives.
    highest: RefCell<BTreeMap<String, u64>>,
}

impl Model {
    /// A value that no other write has.
    pub fn next_value(&self) -> String {
        self.writes.set(self.writes.get() + 1);
        self.writes.get().to_string()
    }

    pub fn writes(&self) -> u64 {
        self.writes.get()
    }

    /// `None` stands for a deletion, and for a value that soon expires.
    pub fn record(&self, key: String, value: Option<String>) {
        let mut keys = self.keys.borrow_mut();
        match value {
            Some(value) => keys.insert(key, value),
            None => keys.remove(&key),
        };
    }

    pub fn must_rise(&self, site: &str, what: &str, number: u64) -> Result<()> {
        let earlier = self.highest.borrow_mut().insert(format!("{site} {what}"), number);
        ensure!(earlier < Some(number), "the {what} of {site} is {number} after {earlier:?}");
        Ok(())
    }

    pub fn compare(&self, site: &str, found: &BTreeMap<String, String>) -> Result<()> {
        let mut expected = self.keys.borrow().clone();
        expected.retain(|key, _| key.starts_with(SHARED) || key.starts_with(site));

        let keys: BTreeSet<&String> = expected.keys().chain(found.keys()).collect();
        let differences: Vec<String> = keys
            .into_iter()
            .filter(|key| expected.get(*key) != found.get(*key))
            .map(|key| format!("{key} is {:?} instead of {:?}", found.get(key), expected.get(key)))
            .collect();
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    }
}
