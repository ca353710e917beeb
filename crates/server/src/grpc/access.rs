//! The `Access` service: translates between protobuf and [`understudy_admin::access`].

use std::sync::Arc;

use tonic::{Request, Response, Status};
use understudy_admin::access::{Users, built_in_grants, grants_to_wire, parse_name, parse_names};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::access::Logins;
use understudy_front::call::caller;
use understudy_rules::access::{
    Access, BuiltIn, Caller, Change, Credentials, DefaultDurability, Grant, Name, Range, RateLimits, parse_host_rules,
};
use understudy_types::limits;
use zeroize::Zeroizing;

#[derive(Clone)]
pub struct AccessService {
    pub logins: Arc<Logins>,
    pub users: Arc<Users>,
}

type Changed = Result<Response<v1::AccessChanged>, Status>;

fn changed(pending_members: Vec<String>) -> Response<v1::AccessChanged> {
    Response::new(v1::AccessChanged { pending_members })
}

fn credentials<T>(request: &Request<T>) -> Result<Credentials, Status> {
    match caller(request)? {
        Caller::Client(credentials) => Ok(credentials),
        Caller::Server => Err(RpcError::invalid_argument("this call is for the client port").into()),
    }
}

fn password(text: String) -> Option<Zeroizing<String>> {
    Some(Zeroizing::new(text)).filter(|text| !text.is_empty())
}

fn grants(grants: Vec<v1::Grant>) -> Result<Vec<Grant>, RpcError> {
    let grant = |v1::Grant { start, end, read, write }| {
        [&start, &end].into_iter().filter(|key| !key.is_empty()).try_for_each(|key| limits::check_key(key))?;
        Ok(Grant { range: Range { start: start.to_vec(), end: (!end.is_empty()).then(|| end.to_vec()) }, read, write })
    };
    grants.into_iter().map(grant).collect()
}

fn default_durability(request: &v1::ChangeUserRequest) -> Result<Option<DefaultDurability>, RpcError> {
    match (convert::durability(request.default_durability)?, request.clear_default_durability) {
        (Some(_), true) => {
            Err(RpcError::invalid_argument("give default_durability or clear_default_durability, not both"))
        }
        (None, true) => Ok(Some(DefaultDurability::OfCluster)),
        (level, false) => Ok(level.map(DefaultDurability::Own)),
    }
}

fn access_to_wire(access: &Access, reserved_names: Vec<String>) -> v1::ShowAccessResponse {
    let users = access.users.iter().map(|(name, user)| {
        let RateLimits { requests_per_second, bytes_per_second } = user.limits;
        v1::User {
            name: name.to_string(),
            roles: user.roles.iter().map(Name::to_string).collect(),
            has_password: user.password.is_some(),
            limits: Some(v1::RateLimits { requests_per_second, bytes_per_second }),
            default_durability: user.default_durability.map_or(v1::Durability::Unspecified, Into::into).into(),
        }
    });
    let built_in = BuiltIn::ALL.map(|role| v1::Role {
        name: role.as_str().to_owned(),
        built_in: true,
        grants: built_in_grants(role),
    });
    let own = access.roles.iter().map(|(name, role)| v1::Role {
        name: name.to_string(),
        built_in: false,
        grants: grants_to_wire(role),
    });
    v1::ShowAccessResponse {
        enabled: access.enabled,
        strict_rights: true,
        password_matches: None,
        reserved_names,
        users: users.collect(),
        roles: built_in.into_iter().chain(own).collect(),
        host_rules: access.effective_host_rules().iter().map(ToString::to_string).collect(),
    }
}

impl AccessService {
    async fn change<T>(&self, request: Request<T>, parse: impl FnOnce(T) -> Result<Change, RpcError>) -> Changed {
        let caller = caller(&request)?;
        Ok(changed(self.users.change(&caller, || parse(request.into_inner())).await?))
    }
}

#[understudy_macros::grpc_service]
impl v1::access_server::Access for AccessService {
    async fn login(&self, request: Request<v1::LoginRequest>) -> Result<Response<v1::LoginResponse>, Status> {
        let (from, v1::LoginRequest { user, password }) = (credentials(&request)?, request.into_inner());
        let (token, valid_for) = self.logins.log_in(&from, &user, Zeroizing::new(password)).await?;
        let valid_for = Some(convert::duration_message(valid_for));
        Ok(Response::new(v1::LoginResponse { token: token.expose().to_owned(), valid_for }))
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> Result<Response<v1::WhoAmIResponse>, Status> {
        let (from, view) = (credentials(&request)?, self.logins.view());
        let mut response = v1::WhoAmIResponse {
            address: from.address.to_string(),
            tls: from.is_tls,
            enabled: view.cluster.access.enabled,
            default_durability: v1::Durability::from(view.default_durability(&Caller::Client(from.clone()))).into(),
            ..v1::WhoAmIResponse::default()
        };
        if let Some(identity) = self.logins.identify(&from)? {
            response.user = identity.user.into();
            response.roles = identity.roles.into_iter().map(String::from).collect();
            response.method = identity.method.as_str().to_owned();
        }
        Ok(Response::new(response))
    }

    async fn show_access(
        &self,
        request: Request<v1::ShowAccessRequest>,
    ) -> Result<Response<v1::ShowAccessResponse>, Status> {
        let caller = caller(&request)?;
        if let Some(v1::LoginRequest { user, password }) = request.into_inner().compare {
            let password_matches = self.users.has_password(&caller, &user, Zeroizing::new(password)).await?;
            return Ok(Response::new(v1::ShowAccessResponse { password_matches, ..Default::default() }));
        }

        let access = self.users.show(&caller)?;
        Ok(Response::new(access_to_wire(&access, self.users.reserved_names(&access))))
    }

    async fn enable_access(&self, request: Request<v1::EnableAccessRequest>) -> Changed {
        self.change(request, |request| Ok(Change::Enable(request.enabled))).await
    }

    async fn add_user(&self, request: Request<v1::AddUserRequest>) -> Changed {
        let (caller, request) = (caller(&request)?, request.into_inner());
        let v1::RateLimits { requests_per_second, bytes_per_second } = request.limits.unwrap_or_default();
        let limits = RateLimits { requests_per_second, bytes_per_second };
        let v1::AddUserRequest { name, password: text, roles, reuse_name, .. } = request;
        Ok(changed(self.users.add_user(&caller, &name, password(text), &roles, limits, reuse_name).await?))
    }

    async fn remove_user(&self, request: Request<v1::RemoveUserRequest>) -> Changed {
        self.change(request, remove_user).await
    }

    async fn set_password(&self, request: Request<v1::SetPasswordRequest>) -> Changed {
        let (caller, request) = (caller(&request)?, request.into_inner());
        Ok(changed(self.users.set_password(&caller, &request.name, password(request.password)).await?))
    }

    async fn change_user(&self, request: Request<v1::ChangeUserRequest>) -> Changed {
        self.change(request, change_user).await
    }

    async fn add_role(&self, request: Request<v1::AddRoleRequest>) -> Changed {
        self.change(request, add_role).await
    }

    async fn remove_role(&self, request: Request<v1::RemoveRoleRequest>) -> Changed {
        self.change(request, remove_role).await
    }

    async fn change_role(&self, request: Request<v1::ChangeRoleRequest>) -> Changed {
        self.change(request, change_role).await
    }

    async fn set_host_rules(&self, request: Request<v1::SetHostRulesRequest>) -> Changed {
        self.change(request, set_host_rules).await
    }

    async fn change_access(&self, request: Request<v1::ChangeAccessRequest>) -> Changed {
        self.change(request, change_access).await
    }
}

fn remove_user(request: v1::RemoveUserRequest) -> Result<Change, RpcError> {
    Ok(Change::RemoveUser { name: parse_name(&request.name)? })
}

fn change_user(request: v1::ChangeUserRequest) -> Result<Change, RpcError> {
    Ok(Change::ChangeUser {
        name: parse_name(&request.name)?,
        add_roles: parse_names(&request.add_roles)?,
        remove_roles: parse_names(&request.remove_roles)?,
        requests_per_second: request.requests_per_second,
        bytes_per_second: request.bytes_per_second,
        default_durability: default_durability(&request)?,
    })
}

fn add_role(request: v1::AddRoleRequest) -> Result<Change, RpcError> {
    Ok(Change::AddRole { name: parse_name(&request.name)?, grants: grants(request.grants)? })
}

fn remove_role(request: v1::RemoveRoleRequest) -> Result<Change, RpcError> {
    Ok(Change::RemoveRole { name: parse_name(&request.name)? })
}

fn change_role(request: v1::ChangeRoleRequest) -> Result<Change, RpcError> {
    let (grant, revoke) = (grants(request.grant)?, grants(request.revoke)?);
    Ok(Change::ChangeRole { name: parse_name(&request.name)?, grant, revoke })
}

fn set_host_rules(request: v1::SetHostRulesRequest) -> Result<Change, RpcError> {
    let rules = parse_host_rules(&request.rules).map_err(|error| RpcError::invalid_argument(error.to_string()))?;
    Ok(Change::SetHostRules { rules })
}

fn change_access(request: v1::ChangeAccessRequest) -> Result<Change, RpcError> {
    let changes = (request.add_roles.into_iter().map(add_role))
        .chain(request.change_roles.into_iter().map(change_role))
        .chain(request.change_users.into_iter().map(change_user))
        .chain(request.host_rules.map(set_host_rules))
        .chain(request.remove_users.into_iter().map(remove_user))
        .chain(request.remove_roles.into_iter().map(remove_role))
        .collect::<Result<Vec<_>, _>>()?;
    if changes.is_empty() {
        return Err(RpcError::invalid_argument("the request has no changes; give at least one"));
    }
    Ok(Change::Batch(changes))
}
