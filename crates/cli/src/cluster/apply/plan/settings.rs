//! Plans the change of the cluster settings. It is one step, because settings depend on each other.

use std::collections::{BTreeMap, BTreeSet};

use understudy_rules::settings::{Setting, apply_changes, canonical_changes};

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
    let next = apply_changes(&found.settings, &values).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        UsageError(format!("the settings do not fit together: {}", errors.join("; ")))
    })?;

    let before = canonical_changes(&found.settings, &values);
    let mut after = canonical_changes(&next, &values);
    after.retain(|name, value| before[name] != *value);
    Ok((!after.is_empty()).then_some(Step::Configure { before, after }))
}

/// Leaves the step whole if its resets are valid only together with its new values.
pub(super) fn only_resets(step: Step, file: &File, found: &Found) -> Option<Step> {
    let (Step::Configure { before, after }, Some(wanted)) = (step, &file.settings) else { return None };
    let mut resets = after.clone();
    resets.retain(|name, _| !wanted.contains_key(name));

    let after = if apply_changes(&found.settings, &resets).is_ok() { resets } else { after };
    (!after.is_empty()).then_some(Step::Configure { before, after })
}
