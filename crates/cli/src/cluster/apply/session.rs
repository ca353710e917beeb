//! The calls with which `apply` reads and changes a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use tokio::time::timeout;
use understudy_api::status::knowledge;
use understudy_api::v1;
use understudy_client::{Client, ClientError, Options, Security, preferred_status};
use understudy_net::transport::{SocketOptions, Tcp, Transport};
use understudy_rules::access::{
    Access, Change, Credentials, Grant, HostRule, Name, Password, Secret, User, parse_host_rules,
};
use understudy_rules::settings::{Setting, Settings};
use understudy_types::{ClusterVersion, address};

use super::NotYet;
use super::file::{File, role_with};
use super::plan::{CurrentState, Step, setting_line, to_wire};
use crate::args::Global;
use crate::connect::{Connection, expected};
use crate::output::print_note;
use crate::security::access::warn_of_pending_members;

/// Enough for the removal of a primary. `--timeout` limits only the attempts, because each one needs a fresh plan.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A busy machine must not look like an outage, in which `--prepare` checks nothing.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Session<'a> {
    global: &'a Global,
    connection: Connection,
    as_user: Client,
    without_login: Client,
    /// One of the two.
    pub client: Client,
}

impl<'a> Session<'a> {
    pub async fn open(global: &'a Global) -> anyhow::Result<Self> {
        let connection = Connection::of(global)?;
        let client = connect(global, connection.with_user(connection.transport())?).await?;
        let without_login = connect(global, connection.transport()).await?;
        Ok(Self { global, connection, as_user: client.clone(), without_login, client })
    }

    /// While access control is off, the caller's password may be one that this run has yet to set. Each call would then make a
    /// failed login, and the server would throttle the user. But a server with `initial_admin` needs the login also then.
    pub async fn choose_client(&mut self) {
        let is_open = self.connection.user.is_some()
            && matches!(timeout(ANSWER_TIMEOUT, self.without_login.who_am_i()).await, Ok(Ok(me)) if !me.enabled)
            && self.without_login.status_and_refusal().await.1.is_none();
        self.client = if is_open { &self.without_login } else { &self.as_user }.clone();
    }

    /// Goes on with the password that the file has for the caller, if the cluster accepts it.
    pub async fn try_password_of(&mut self, file: &File) -> anyhow::Result<()> {
        if let Some(name) = self.connection.user.as_deref()
            && let Some(password) = file.users.get(name).and_then(|user| user.password.as_ref())
            && self.client.login(name, password.expose()).await.is_ok()
        {
            self.as_user = connect(self.global, self.connection.transport().password(name, password.expose())).await?;
        }
        Ok(())
    }

    /// The address and the status of the node that knows most, among those that reach a majority.
    pub async fn find_majority(&self) -> anyhow::Result<(String, v1::StatusResponse)> {
        let (answers, refusal) = self.client.status_and_refusal().await;
        let answered = answers.iter().filter_map(|node| Some((&node.address, node.answer.as_ref().ok()?)));
        let best = answered.filter(|(_, status)| has_majority(status)).max_by_key(|(_, status)| knowledge(status));
        if let (None, Some(refusal)) = (best, refusal) {
            return Err(refusal.into());
        }

        let preferred = preferred_status(&answers)?;
        let Some((address, status)) = best else {
            let v1::StatusResponse { answered_by, not_writable_reason, .. } = preferred;
            let separator = if not_writable_reason.is_empty() { "" } else { ": " };
            bail!(NotYet(format!("{answered_by} reaches no majority{separator}{not_writable_reason}")));
        };
        expected::check(self.global.expect_cluster, status.system_id.parse()?, address, "--endpoints")?;
        Ok((address.clone(), status.clone()))
    }

    pub async fn access(&self, address: &str) -> anyhow::Result<Access> {
        access_of(self.client.show_access_at(address).await?)
    }

    pub async fn read(&self, address: &str, status: &v1::StatusResponse, file: &File) -> anyhow::Result<CurrentState> {
        let access = self.access(address).await?;
        let shown = self.client.show_settings_at(address).await?;
        // A load balancer may have chosen another node.
        ensure!(shown.generation >= status.generation, NotYet(format!("{} is behind the others", shown.answered_by)));

        let mut settings = Settings::default();
        for row in shown.settings.iter().filter(|row| row.scope() == v1::SettingScope::Cluster) {
            if let Ok(setting) = Setting::find(&row.name) {
                setting
                    .set(&mut settings, &row.value)
                    .context("cannot read the settings; use the binary of the servers")?;
            }
        }

        Ok(CurrentState {
            version: ClusterVersion::new(status.cluster_version),
            settings,
            right_passwords: self.right_passwords(address, status, &access, file).await?,
            access,
            managed: shown.managed.into_iter().collect(),
            caller: self.caller().await?,
        })
    }

    async fn right_passwords(
        &self,
        address: &str,
        status: &v1::StatusResponse,
        access: &Access,
        file: &File,
    ) -> anyhow::Result<BTreeSet<Name>> {
        // A server that admits only its initial admin compares a login with its own password, not with the stored one.
        let mut servers = status.members.iter().filter_map(|member| member.security.as_ref());
        let login_tells = servers.all(|security| security.only_admin.is_empty());

        let mut right = BTreeSet::new();
        for (name, user) in &file.users {
            let Some(password) = user.password.as_ref().map(Secret::expose) else { continue };
            // For a new user, this finds out in time that the connection must not carry a password.
            let is_right = match self.client.has_password_at(address, name.as_str(), password).await? {
                Some(is_right) => is_right,
                None if !login_tells || !access.users.contains_key(name) => false,
                None => match self.client.login(name.as_str(), password).await {
                    Ok(_) => true,
                    Err(ClientError::Invalid { .. }) => false,
                    Err(error) => return Err(error.into()),
                },
            };
            if is_right {
                right.insert(name.clone());
            }
        }
        Ok(right)
    }

    async fn caller(&self) -> anyhow::Result<Option<Credentials>> {
        let me = self.client.who_am_i().await?;
        let name: Option<Name> = me.user.parse().ok().or_else(|| self.connection.user.as_ref()?.parse().ok());
        let has_certificate = self.connection.certificate.is_some();
        if name.is_none() && has_certificate {
            return Ok(None);
        }

        let certified = name.clone().filter(|_| has_certificate);
        Ok(Some(Credentials { certified, claimed: name, ..Credentials::anonymous(me.address.parse()?, me.tls) }))
    }

    /// Returns a line for each change.
    pub async fn carry_out(&mut self, step: &Step) -> anyhow::Result<Vec<String>> {
        if step.enables_access() {
            self.client = self.as_user.clone();
        }

        let lines = step.lines();
        let failed = || format!("cannot {}", lines.first().map_or("change the cluster", String::as_str));
        match step {
            Step::Remember(entries) => {
                let request =
                    v1::SetSettingsRequest { managed: entries.clone().into_iter().collect(), ..Default::default() };
                self.client.set_settings(request).await?;
            }
            Step::Configure { after, .. } => {
                let request =
                    v1::SetSettingsRequest { settings: after.clone().into_iter().collect(), ..Default::default() };
                let done = self.client.set_settings(request).await?;
                if !done.warning.is_empty() {
                    print_note(format!("warning: {}", done.warning));
                }
                if lines.len() < after.len() {
                    return Ok(done.changes.iter().map(|it| setting_line(&it.name, &it.before, &it.after)).collect());
                }
            }
            Step::Access { change, .. } => {
                warn_of_pending_members(&self.change_access(change).await.with_context(failed)?)
            }
            Step::Warn(_) => {}
            Step::Admit(name) => self.client.admit_member(name).await.with_context(failed)?,
            Step::Remove(name) => {
                self.client.remove_member(name).await.with_context(failed)?;
            }
        }
        Ok(lines)
    }

    async fn change_access(&self, change: &Change) -> Result<v1::AccessChanged, ClientError> {
        let client = &self.client;
        match change {
            Change::Batch(changes) => client.change_access_at_once(batch(changes)).await,
            Change::AddRole { name, grants } => client.add_role(add_role(name, grants)).await,
            Change::ChangeRole { name, grant, revoke } => client.change_role(change_role(name, grant, revoke)).await,
            Change::SetHostRules { rules } => client.set_host_rules(&host_rules(rules).rules).await,
            Change::RemoveRole { name } => client.remove_role(name.as_str()).await,
            Change::AddUser { name, password, roles, .. } => {
                let password = password.as_ref().map_or("", Secret::expose).to_owned();
                let request =
                    v1::AddUserRequest { name: name.to_string(), password, roles: names(roles), ..Default::default() };
                client.add_user(request).await
            }
            Change::ChangeUser { name, add_roles, remove_roles, .. } => {
                client.change_user(change_user(name, add_roles, remove_roles)).await
            }
            Change::SetPassword { name, password } => {
                client.set_password(name.as_str(), password.as_ref().map_or("", Secret::expose)).await
            }
            Change::RemoveUser { name } => client.remove_user(name.as_str()).await,
            Change::Enable(true) => client.enable_access(true).await,
            Change::Enable(false) | Change::Strict(_) | Change::Regain { .. } => {
                unreachable!("no plan has such a step")
            }
        }
    }
}

/// The server reorders the changes by their kind, which has the same result for those of a plan.
fn batch(changes: &[Change]) -> v1::ChangeAccessRequest {
    let mut all = v1::ChangeAccessRequest::default();
    for change in changes {
        match change {
            Change::AddRole { name, grants } => all.add_roles.push(add_role(name, grants)),
            Change::ChangeRole { name, grant, revoke } => all.change_roles.push(change_role(name, grant, revoke)),
            Change::ChangeUser { name, add_roles, remove_roles, .. } => {
                all.change_users.push(change_user(name, add_roles, remove_roles));
            }
            Change::SetHostRules { rules } => all.host_rules = Some(host_rules(rules)),
            Change::RemoveUser { name } => all.remove_users.push(v1::RemoveUserRequest { name: name.to_string() }),
            Change::RemoveRole { name } => all.remove_roles.push(v1::RemoveRoleRequest { name: name.to_string() }),
            Change::Enable(_)
            | Change::Strict(_)
            | Change::AddUser { .. }
            | Change::SetPassword { .. }
            | Change::Regain { .. }
            | Change::Batch(_) => unreachable!("no plan has such a batch"),
        }
    }
    all
}

fn add_role(name: &Name, grants: &[Grant]) -> v1::AddRoleRequest {
    v1::AddRoleRequest { name: name.to_string(), grants: grants.iter().map(to_wire).collect() }
}

fn change_role(name: &Name, grant: &[Grant], revoke: &[Grant]) -> v1::ChangeRoleRequest {
    let [grant, revoke] = [grant, revoke].map(|grants| grants.iter().map(to_wire).collect());
    v1::ChangeRoleRequest { name: name.to_string(), grant, revoke }
}

fn change_user(name: &Name, added: &BTreeSet<Name>, removed: &BTreeSet<Name>) -> v1::ChangeUserRequest {
    let name = name.to_string();
    v1::ChangeUserRequest { name, add_roles: names(added), remove_roles: names(removed), ..Default::default() }
}

fn host_rules(rules: &[HostRule]) -> v1::SetHostRulesRequest {
    v1::SetHostRulesRequest { rules: rules.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n") }
}

fn names(names: &BTreeSet<Name>) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

/// Whether an endpoint accepts a connection, which needs neither a CA nor a password.
pub async fn any_listens(global: &Global) -> bool {
    let options = SocketOptions { connect_timeout: ANSWER_TIMEOUT, unacknowledged_max: None };
    let addresses = global.endpoints.iter().map(|endpoint| address::bare(endpoint).trim_start_matches("https://"));
    let uris = addresses.filter_map(|address| format!("http://{address}").parse().ok());
    join_all(uris.map(|uri| Tcp.connect(uri, options))).await.iter().any(Result::is_ok)
}

async fn connect(global: &Global, security: Security) -> anyhow::Result<Client> {
    let attempt_timeout = ANSWER_TIMEOUT.min(global.options().deadline);
    let options = Options { deadline: CALL_TIMEOUT, attempt_timeout, wait_for_nodes: false, ..global.options() };
    Ok(Client::connect_with(global.endpoints.clone(), options, security).await?)
}

fn has_majority(status: &v1::StatusResponse) -> bool {
    !status.system_id.is_empty()
        && status.raft.as_ref().is_some_and(|raft| !raft.leader.is_empty())
        && understudy_api::status::hears_majority(status)
}

fn access_of(shown: v1::ShowAccessResponse) -> anyhow::Result<Access> {
    let host_rules = parse_host_rules(&shown.host_rules.join("\n"))?;
    let mut access = Access { enabled: shown.enabled, strict: shown.strict_rights, host_rules, ..Access::default() };
    access.removed_users = shown.reserved_names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    for role in shown.roles.iter().filter(|role| !role.built_in) {
        access.roles.insert(role.name.parse()?, role_with(&role.grants));
    }

    for user in shown.users {
        let roles = user.roles.iter().map(|role| role.parse()).collect::<Result<_, _>>()?;
        let password = user.has_password.then(|| Password { hash: Secret::new(String::new()), epoch: 0 });
        access.users.insert(user.name.parse()?, User { password, roles, ..User::default() });
    }
    Ok(access)
}
