//! etcd's service `Auth`: a translation to the users and roles of [`understudy_admin::access`].
//!
//! A change is first tried on the users that this node knows, which yields etcd's error for each mistake. [`Users`] checks it again,
//! so a change that loses a race with another one fails with Understudy's own message.

mod roles;

use std::sync::Arc;

use tonic::{Request, Response, Status};
use understudy_admin::access::{Users, parse_name};
use understudy_api::error::{Reason, RpcError};
use understudy_database::access::Logins;
use understudy_etcd_api::etcdserverpb::auth_server::Auth;
use understudy_etcd_api::etcdserverpb::{self as pb, ResponseHeader};
use understudy_front::call::caller;
use understudy_rules::access::{Access, BuiltIn, Caller, Change, ChangeError, Name, RateLimits, User};
use zeroize::Zeroizing;

use self::roles::ROOT;
use crate::backend::Backend;
use crate::error::{EtcdError, translate};

type Answer<T> = Result<Response<T>, Status>;

pub(crate) struct AuthService {
    backend: Backend,
    logins: Arc<Logins>,
    users: Arc<Users>,
}

impl AuthService {
    pub(crate) fn new(backend: Backend, logins: Arc<Logins>, users: Arc<Users>) -> Self {
        Self { backend, logins, users }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.backend.header())
    }

    /// The caller, who is an admin, and the users.
    fn admit<T>(&self, request: &Request<T>) -> Result<(Caller, Arc<Access>), Status> {
        let caller = caller(request)?;
        let access = self.users.show(&caller).map_err(translate)?;
        Ok((caller, access))
    }

    /// Makes the change that `plan` returns; `None` if there is nothing to do.
    async fn change<T>(
        &self,
        request: Request<T>,
        plan: impl FnOnce(&Access, T) -> Result<Option<Change>, Status>,
    ) -> Result<Option<ResponseHeader>, Status> {
        let (caller, access) = self.admit(&request)?;
        if let Some(change) = plan(&access, request.into_inner())? {
            if let Some(mistake) = access.changed(&change).err().as_ref().and_then(counterpart) {
                return Err(mistake.into());
            }
            self.users.change(&caller, || Ok(change)).await.map_err(translate)?;
        }
        Ok(self.header())
    }
}

/// `None` if Understudy's own message says more.
fn counterpart(error: &ChangeError) -> Option<EtcdError> {
    match error {
        ChangeError::UserExists(_) => Some(EtcdError::UserExists),
        ChangeError::RoleExists(_) => Some(EtcdError::RoleExists),
        ChangeError::NoUser(_) => Some(EtcdError::UserNotFound),
        ChangeError::NoRole(_) => Some(EtcdError::RoleNotFound),
        ChangeError::EmptyGrant | ChangeError::NoAdmin => Some(EtcdError::InvalidAuthManagement),
        ChangeError::Stale
        | ChangeError::BuiltIn(_)
        | ChangeError::TooMany { .. }
        | ChangeError::BatchTooLarge
        | ChangeError::ReservedName(_)
        | ChangeError::LockedOut(_) => None,
    }
}

fn find_user<'a>(access: &'a Access, name: &str) -> Result<(&'a Name, &'a User), EtcdError> {
    access.users.get_key_value(name).ok_or(EtcdError::UserNotFound)
}

/// etcd keeps the user `root` an admin while authentication is on.
fn protect_root(access: &Access, user: &str) -> Result<(), EtcdError> {
    if access.enabled && user == ROOT { Err(EtcdError::InvalidAuthManagement) } else { Ok(()) }
}

fn change_roles(user: &Name, add: Option<Name>, remove: Option<Name>) -> Change {
    Change::ChangeUser {
        name: user.clone(),
        add_roles: add.into_iter().collect(),
        remove_roles: remove.into_iter().collect(),
        requests_per_second: None,
        bytes_per_second: None,
        default_durability: None,
    }
}

/// etcd's hashes are bcrypt, which Understudy cannot verify.
fn refuse_hash(hash: &str) -> Result<(), RpcError> {
    match hash.is_empty() {
        true => Ok(()),
        false => Err(RpcError::invalid_argument("hashedPassword is not supported; send the password itself")),
    }
}

#[understudy_macros::grpc_service]
impl Auth for AuthService {
    async fn auth_enable(&self, request: Request<pb::AuthEnableRequest>) -> Answer<pb::AuthEnableResponse> {
        let (caller, access) = self.admit(&request)?;
        if !access.enabled {
            let (name, root) = find_user(&access, ROOT).map_err(|_| EtcdError::RootUserMissing)?;
            if !root.has(BuiltIn::Admin) {
                return Err(EtcdError::RootRoleMissing.into());
            }
            self.users.enable_for(&caller, name, root).await.map_err(translate)?;
        }
        Ok(Response::new(pb::AuthEnableResponse { header: self.header() }))
    }

    async fn auth_disable(&self, request: Request<pb::AuthDisableRequest>) -> Answer<pb::AuthDisableResponse> {
        let header = self.change(request, |access, _| Ok(access.enabled.then_some(Change::Enable(false)))).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(&self, request: Request<pb::AuthStatusRequest>) -> Answer<pb::AuthStatusResponse> {
        let access = self.users.show_own(&caller(&request)?, |_, _| true).map_err(translate)?;
        // etcd's count begins at 1.
        let (enabled, auth_revision) = (access.enabled, access.revision + 1);
        Ok(Response::new(pb::AuthStatusResponse { header: self.header(), enabled, auth_revision }))
    }

    async fn authenticate(&self, request: Request<pb::AuthenticateRequest>) -> Answer<pb::AuthenticateResponse> {
        let Caller::Client(from) = caller(&request)? else {
            return Err(RpcError::internal("a login came from a member").into());
        };
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let password = Zeroizing::new(password);
        if !self.logins.are_needed().map_err(translate)? {
            // Clients that have a password go on without a token.
            return Err(EtcdError::AuthNotEnabled.into());
        }
        let refusal = |error: RpcError| match error.reason == Reason::Unauthenticated {
            true => Status::from(EtcdError::AuthFailed),
            // Only the message tells which host rule is missing.
            false if error.reason == Reason::PermissionDenied => Status::from(error),
            false => translate(error),
        };
        let (token, _) = self.logins.log_in(&from, &name, password).await.map_err(refusal)?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.header(), token: token.expose().to_owned() }))
    }

    async fn user_add(&self, request: Request<pb::AuthUserAddRequest>) -> Answer<pb::AuthUserAddResponse> {
        let (caller, access) = self.admit(&request)?;
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        // Before etcd had `no_password`, an empty password was the way to add a user who only has a certificate.
        let has_password = !password.is_empty() && !options.is_some_and(|options| options.no_password);
        let password = has_password.then_some(Zeroizing::new(password));
        refuse_hash(&hashed_password)?;
        if name.is_empty() {
            return Err(EtcdError::UserEmpty.into());
        }
        if find_user(&access, &name).is_ok() {
            return Err(EtcdError::UserExists.into());
        }
        self.users.add_user(&caller, &name, password, &[], RateLimits::default(), false).await.map_err(translate)?;
        Ok(Response::new(pb::AuthUserAddResponse { header: self.header() }))
    }

    async fn user_get(&self, request: Request<pb::AuthUserGetRequest>) -> Answer<pb::AuthUserGetResponse> {
        let name = request.get_ref().name.as_str();
        let access = self.users.show_own(&caller(&request)?, |own, _| own.as_str() == name).map_err(translate)?;
        let roles = roles::etcd_names(&find_user(&access, name)?.1.roles);
        Ok(Response::new(pb::AuthUserGetResponse { header: self.header(), roles }))
    }

    async fn user_list(&self, request: Request<pb::AuthUserListRequest>) -> Answer<pb::AuthUserListResponse> {
        let users = self.admit(&request)?.1.users.keys().map(Name::to_string).collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.header(), users }))
    }

    async fn user_delete(&self, request: Request<pb::AuthUserDeleteRequest>) -> Answer<pb::AuthUserDeleteResponse> {
        let changed = self.change(request, |access, request| {
            protect_root(access, &request.name)?;
            Ok(Some(Change::RemoveUser { name: find_user(access, &request.name)?.0.clone() }))
        });
        Ok(Response::new(pb::AuthUserDeleteResponse { header: changed.await? }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Answer<pb::AuthUserChangePasswordResponse> {
        let (caller, access) = self.admit(&request)?;
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let password = Zeroizing::new(password);
        refuse_hash(&hashed_password)?;
        find_user(&access, &name)?;
        self.users.set_password(&caller, &name, Some(password)).await.map_err(translate)?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: self.header() }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Answer<pb::AuthUserGrantRoleResponse> {
        let changed = self.change(request, |access, request| {
            let ((name, user), role) = (find_user(access, &request.user)?, roles::native_name(&request.role)?);
            Ok((!user.roles.contains(&role)).then(|| change_roles(name, Some(role), None)))
        });
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header: changed.await? }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Answer<pb::AuthUserRevokeRoleResponse> {
        let changed = self.change(request, |access, request| {
            if request.role == ROOT {
                protect_root(access, &request.name)?;
            }
            let (name, user) = find_user(access, &request.name)?;
            let role = roles::native_name(&request.role).ok().filter(|role| user.roles.contains(role));
            Ok(Some(change_roles(name, None, Some(role.ok_or(EtcdError::RoleNotGranted)?))))
        });
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header: changed.await? }))
    }

    async fn role_add(&self, request: Request<pb::AuthRoleAddRequest>) -> Answer<pb::AuthRoleAddResponse> {
        let changed = self.change(request, |_, request| match request.name.as_str() {
            "" => Err(EtcdError::RoleEmpty.into()),
            // The role is built in, but etcd's users expect to add it.
            ROOT => Ok(None),
            name => {
                parse_name(name)?;
                Ok(Some(Change::AddRole { name: roles::native_name(name)?, grants: Vec::new() }))
            }
        });
        Ok(Response::new(pb::AuthRoleAddResponse { header: changed.await? }))
    }

    async fn role_get(&self, request: Request<pb::AuthRoleGetRequest>) -> Answer<pb::AuthRoleGetResponse> {
        let role = roles::native_name(&request.get_ref().role);
        let is_own = |_: &Name, user: &User| role.as_ref().is_ok_and(|role| user.roles.contains(role));
        let access = self.users.show_own(&caller(&request)?, is_own).map_err(translate)?;
        let perm = roles::permissions(&access, &role?)?;
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header(), perm }))
    }

    async fn role_list(&self, request: Request<pb::AuthRoleListRequest>) -> Answer<pb::AuthRoleListResponse> {
        let (_, access) = self.admit(&request)?;
        // A built-in role appears when a user has it, so that a new cluster has no roles, as in etcd.
        let roles = roles::etcd_names(access.roles.keys().chain(access.users.values().flat_map(|user| &user.roles)));
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header(), roles }))
    }

    async fn role_delete(&self, request: Request<pb::AuthRoleDeleteRequest>) -> Answer<pb::AuthRoleDeleteResponse> {
        let changed = self.change(request, |_, request| match request.role.as_str() {
            ROOT => Err(EtcdError::InvalidAuthManagement.into()),
            name => Ok(Some(Change::RemoveRole { name: roles::native_name(name)? })),
        });
        Ok(Response::new(pb::AuthRoleDeleteResponse { header: changed.await? }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Answer<pb::AuthRoleGrantPermissionResponse> {
        let changed = self.change(request, |access, request| {
            roles::grant(access, &request.name, request.perm.ok_or(EtcdError::PermissionNotGiven)?)
        });
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: changed.await? }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Answer<pb::AuthRoleRevokePermissionResponse> {
        let changed = self.change(request, |access, request| {
            roles::revoke(access, &request.role, request.key, request.range_end).map(Some)
        });
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header: changed.await? }))
    }
}
