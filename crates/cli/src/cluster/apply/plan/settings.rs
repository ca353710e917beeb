//! Plans the change of the cluster settings. It is one step, because settings depend on each other.

use std::collections::{BTreeMap, BTreeSet};

use understudy_rules::settings::{Setting, Settings, apply_changes, canonical_changes};
use understudy_types::ClusterVersion;

use super::{File, Found, Record, Step};
use crate::exit::UsageError;

const TABLE: &str = "cluster";

pub(super) fn plan(file: &File, found: &Found, record: &mut Record<'_>) -> anyhow::Result<Option<Step>> {
    let Some(wanted) = &file.settings else { return Ok(None) };
    let earlier: BTreeSet<String> = record.get(TABLE)?.unwrap_or_else(|| file.adopted.clone());
    let names: BTreeSet<String> = wanted.keys().cloned().collect();
    record.set(TABLE, &(&earlier | &names), &names)?;

    let earlier = earlier.iter().filter_map(|name| Setting::find(name).ok());
    let mut values: BTreeMap<_, _> = earlier.map(|setting| (setting.name.to_owned(), setting.default())).collect();
    values.extend(wanted.clone());
    let next = changed(&found.settings, &values)?;

    let before = canonical_changes(&found.settings, &values);
    let mut after = canonical_changes(&next, &values);
    after.retain(|name, value| before[name] != *value);
    Ok((!after.is_empty()).then_some(Step::Configure { before, after }))
}

pub(super) fn changed(settings: &Settings, values: &BTreeMap<String, String>) -> anyhow::Result<Settings> {
    apply_changes(settings, values).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        UsageError(format!("the settings do not fit together: {}", errors.join("; "))).into()
    })
}

/// The archive may need a key or credentials that only the new servers have.
pub(super) fn may_need_new_servers(name: &str, version: ClusterVersion) -> bool {
    let feature = Setting::find(name).ok().and_then(|setting| setting.feature);
    name.starts_with("archive_") || feature.is_some_and(|feature| version.check(feature).is_err())
}
