//! Plans the steps from what a cluster has to what a file says.
//!
//! A plan takes away only what an earlier file of its owner has given, and no other owner gives. The first step adds
//! the new file to the record, and the last step drops the old one from it, so the record is complete wherever a run is killed.

mod access;
mod record;
mod settings;
mod step;
mod unnamed;

use std::collections::{BTreeMap, BTreeSet};

use understudy_api::v1;
use understudy_rules::access::{Access, Credentials, Name};
use understudy_rules::settings::Settings;
use understudy_types::ClusterVersion;

pub use self::access::check_access;
use self::record::Record;
pub use self::step::{Step, setting_line, to_wire};
pub use self::unnamed::unnamed_access;
use super::file::File;

/// What the cluster has.
#[derive(Debug, Clone, PartialEq)]
pub struct CurrentState {
    pub version: ClusterVersion,
    /// Without the credentials in commands.
    pub settings: Settings,
    /// The hashes of the passwords are empty.
    pub access: Access,
    /// The users whose password is that of the file.
    pub right_passwords: BTreeSet<Name>,
    /// See [`Record`].
    pub managed: BTreeMap<String, String>,
    /// What the caller can prove besides a password. `None` if only the server can tell.
    pub caller: Option<Credentials>,
}

pub fn plan(file: &File, found: &CurrentState) -> anyhow::Result<Vec<Step>> {
    let mut record = Record::of(file, found)?;
    let mut steps = settings::plan(file, found, &mut record, |_| false)?;
    steps.extend(access::plan(file, found, &mut record)?);
    record.around(steps)
}

/// The resets cannot wait for the end of a rollout, because old servers keep no record. New values do wait, unless writes or a
/// removal may depend on them.
pub fn prepare(file: &File, found: &CurrentState, status: &v1::StatusResponse) -> anyhow::Result<Vec<Step>> {
    let is_urgent = !status.writable || !file.members.surplus(status).is_empty();
    let is_new = |name: &str| file.settings.as_ref().is_some_and(|wanted| wanted.contains_key(name));
    let waits = |name: &str| settings::may_need_new_servers(name, found.version) || (is_new(name) && !is_urgent);

    let mut record = Record::of(file, found)?;
    let steps = settings::plan(file, found, &mut record, waits)?;
    record.around(steps)
}

pub fn settings_after(found: &CurrentState, steps: &[Step]) -> anyhow::Result<Settings> {
    for step in steps {
        if let Step::Configure { after, .. } = step {
            return settings::changed(&found.settings, after);
        }
    }
    Ok(found.settings.clone())
}

#[cfg(test)]
mod tests;
