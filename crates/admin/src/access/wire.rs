//! The grants of roles, as the protobuf messages from which both fronts answer.

use understudy_api::v1;
use understudy_rules::access::{BuiltIn, Range, Role};

fn grant_to_wire(range: &Range, read: bool, write: bool) -> v1::Grant {
    v1::Grant { start: range.start.clone().into(), end: range.end.clone().unwrap_or_default().into(), read, write }
}

/// A range that is both readable and writable becomes one grant.
pub fn grants_to_wire(role: &Role) -> Vec<v1::Grant> {
    let (read, write) = (role.read.as_slice(), role.write.as_slice());
    let has = |sorted: &[Range], range: &Range| {
        sorted.binary_search_by(|other| other.start.cmp(&range.start)).is_ok_and(|at| sorted[at] == *range)
    };
    let readable = read.iter().map(|range| grant_to_wire(range, true, has(write, range)));
    let others = write.iter().filter(|range| !has(read, range)).map(|range| grant_to_wire(range, false, true));
    let mut grants: Vec<v1::Grant> = readable.chain(others).collect();
    grants.sort_by(|one, other| one.start.cmp(&other.start));
    grants
}

pub fn built_in_grants(role: BuiltIn) -> Vec<v1::Grant> {
    role.reads_all_keys().then(|| grant_to_wire(&Range::default(), true, role.writes_all_keys())).into_iter().collect()
}
