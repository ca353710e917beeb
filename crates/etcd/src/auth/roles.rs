//! Translates the names and permissions of roles.
//!
//! etcd's role `root` is the built-in role `admin`. etcd stores a list of permissions for a role, while Understudy stores the keys
//! that it may read and those that it may write, so permissions that overlap or touch are merged.

use std::collections::BTreeSet;

use bytes::Bytes;
use tonic::Status;
use understudy_admin::access::{built_in_grants, grants_to_wire};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_etcd_api::authpb::Permission;
use understudy_etcd_api::authpb::permission::Type;
use understudy_rules::access::{Access, BuiltIn, Change, Grant, Name, Range, Ranges};
use understudy_store::KeyRange;
use understudy_types::limits::check_key;

use crate::backend::key_range;
use crate::error::EtcdError;

/// The name of etcd's user and role that may do everything.
pub(super) const ROOT: &str = "root";
const ADMIN: &str = BuiltIn::Admin.as_str();

/// The name `admin` is refused, because a script for etcd would expect a role without any rights.
pub(super) fn native_name(name: &str) -> Result<Name, Status> {
    let name = match name {
        ADMIN => {
            let message = "the role admin is called root in the etcd API; use root, or another name for a new role";
            return Err(RpcError::invalid_argument(message).into());
        }
        ROOT => ADMIN,
        other => other,
    };
    name.parse().map_err(|_| EtcdError::RoleNotFound.into())
}

/// Sorted, and each name once. A native role with the name `root` is left out, because it would look like `admin`.
pub(super) fn etcd_names<'a>(roles: impl IntoIterator<Item = &'a Name>) -> Vec<String> {
    let visible = roles.into_iter().map(Name::as_str).filter(|name| *name != ROOT);
    let names: BTreeSet<&str> = visible.map(|name| if name == ADMIN { ROOT } else { name }).collect();
    names.into_iter().map(str::to_owned).collect()
}

pub(super) fn permissions(access: &Access, role: &Name) -> Result<Vec<Permission>, EtcdError> {
    let grants = BuiltIn::named(role.as_str()).map(built_in_grants);
    let grants = grants.or_else(|| access.roles.get(role).map(grants_to_wire)).ok_or(EtcdError::RoleNotFound)?;
    Ok(grants.into_iter().map(permission).collect())
}

fn permission(v1::Grant { start, end, read, write }: v1::Grant) -> Permission {
    let kind = match (read, write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, _) => Type::Write,
    };
    let range_end = match &end[..] {
        [] => Bytes::from_static(&[0]),
        [key @ .., 0] if key == &start[..] => Bytes::new(),
        _ => end.clone(),
    };
    Permission { perm_type: kind.into(), key: start, range_end }
}

fn range(key: Bytes, range_end: Bytes) -> Result<Range, Status> {
    if key.is_empty() && range_end.is_empty() {
        return Err(EtcdError::InvalidAuthManagement.into());
    }
    for bound in [&key, &range_end].into_iter().filter(|bound| !bound.is_empty()) {
        check_key(bound).map_err(RpcError::from)?;
    }
    let KeyRange { start, end } = key_range(key, range_end);
    Ok(Range { start: start.to_vec(), end: end.map(|end| end.to_vec()) })
}

/// As in etcd, a permission replaces one for exactly the same range. `None` for `root`, which has all permissions.
pub(super) fn grant(access: &Access, role: &str, permission: Permission) -> Result<Option<Change>, Status> {
    let kind = Type::try_from(permission.perm_type).map_err(|_| EtcdError::InvalidAuthManagement)?;
    let (name, range) = (native_name(role)?, range(permission.key, permission.range_end)?);
    let (read, write) = (kind != Type::Write, kind != Type::Read);
    let has = |ranges: &Ranges| ranges.as_slice().contains(&range);
    let replaces = access.roles.get(&name).is_some_and(|old| (!read && has(&old.read)) || (!write && has(&old.write)));
    let revoke = replaces.then(|| Grant { range: range.clone(), read: !read, write: !write }).into_iter().collect();
    Ok((role != ROOT).then(|| Change::ChangeRole { name, grant: vec![Grant { range, read, write }], revoke }))
}

/// The role loses the range even if a larger permission covers it, so a revocation never leaves more rights than in etcd.
pub(super) fn revoke(access: &Access, role: &str, key: Bytes, range_end: Bytes) -> Result<Change, Status> {
    if role == ROOT {
        return Err(EtcdError::InvalidAuthManagement.into());
    }
    let revoke = vec![Grant { range: range(key, range_end)?, read: true, write: true }];
    let change = Change::ChangeRole { name: native_name(role)?, grant: Vec::new(), revoke };
    match access.changed(&change).is_ok_and(|next| next.roles == access.roles) {
        true => Err(EtcdError::PermissionNotGranted.into()),
        false => Ok(change),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: kind.into(), key: key.into(), range_end: range_end.into() }
    }

    fn with(granted: &[Permission]) -> Access {
        let empty = Access::default().changed(&Change::AddRole { name: "app".parse().unwrap(), grants: Vec::new() });
        granted.iter().fold(empty.unwrap(), |access, permission| {
            access.changed(&grant(&access, "app", permission.clone()).unwrap().unwrap()).unwrap()
        })
    }

    fn listed(access: &Access) -> Vec<Permission> {
        permissions(access, &"app".parse().unwrap()).unwrap()
    }

    #[test]
    fn a_key_a_range_and_an_open_range_are_listed_as_they_were_granted() {
        let granted = [of(Type::Read, "a", ""), of(Type::Write, "b/", "b0"), of(Type::Readwrite, "c", "\0")];
        assert_eq!(listed(&with(&granted)), granted);
        let all = permissions(&Access::default(), &native_name(ROOT).unwrap());
        assert_eq!(all, Ok(vec![of(Type::Readwrite, "", "\0")]));
    }

    #[test]
    fn a_permission_replaces_only_one_for_the_same_range() {
        let (both, read) = (of(Type::Readwrite, "b", "c"), of(Type::Read, "b", "c"));
        assert_eq!(listed(&with(&[both.clone(), read.clone()])), [read]);
        let wider = of(Type::Read, "a", "d");
        assert_eq!(listed(&with(&[both, wider.clone()])), [wider, of(Type::Write, "b", "c")]);
    }

    #[test]
    fn a_revocation_takes_the_range_out_of_every_permission() {
        let access = with(&[of(Type::Read, "a", "d"), of(Type::Readwrite, "b", "c")]);
        let access = access.changed(&revoke(&access, "app", "b".into(), "c".into()).unwrap()).unwrap();
        assert_eq!(listed(&access), [of(Type::Read, "a", "b"), of(Type::Read, "c", "d")]);
        let again = revoke(&access, "app", "b".into(), "c".into()).unwrap_err();
        assert_eq!(again.message(), EtcdError::PermissionNotGranted.to_string());
    }

    #[test]
    fn only_the_name_root_stands_for_admin() {
        assert_eq!(native_name(ROOT).unwrap().as_str(), "admin");
        assert!(native_name("admin").unwrap_err().message().contains("is called root"));
        let names = |names: &[&str]| etcd_names(&names.iter().map(|name| name.parse().unwrap()).collect::<Vec<Name>>());
        assert_eq!(names(&["admin", "app", "app"]), ["app", "root"]);
        assert_eq!(names(&["app", "root"]), ["app"]);
    }
}
