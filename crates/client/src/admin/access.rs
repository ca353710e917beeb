//! Calls for users, roles and host rules. Any member answers them.
//!
//! Each fails with [`ClientError::Invalid`] when the cluster refuses it. After [`ClientError::Unavailable`], a change may have
//! been made.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use understudy_api::v1::{self, AccessChanged};

use super::PAUSE;
use super::plan::Plan;
use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;
use crate::transport::classify::{denial, describe, is_answer};
use crate::transport::link::Link;
use crate::transport::nodes::access;

impl Client {
    /// Exchanges a password for a token, for another program. A client with [`crate::Security::password`] logs in automatically.
    pub async fn login(&self, user: &str, password: &str) -> Result<v1::LoginResponse, ClientError> {
        let request = v1::LoginRequest { user: user.to_owned(), password: password.to_owned() };
        let plan = Plan::any_of(self.nodes().seeds()).with_password(true);
        self.ask(plan, request, async |link, request| access(link).login(request).await).await
    }

    /// The user of this client, as a node sees it.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, ClientError> {
        let request = v1::WhoAmIRequest {};
        let plan = Plan::any_of(self.nodes().seeds());
        self.ask(plan, request, async |link, request| access(link).who_am_i(request).await).await
    }

    /// Whether a server answers at each of the given endpoints. One that refuses this client has answered, too. With
    /// [`crate::Options::wait_for_nodes`], an endpoint is asked until the deadline.
    pub async fn ping(&self) -> Vec<NodeAnswer<()>> {
        self.ping_with(|address, link| async move {
            match access(link).who_am_i(v1::WhoAmIRequest {}).await {
                Err(status) if !is_answer(&status) && denial(&address, &status).is_none() => Err(describe(&status)),
                Ok(_) | Err(_) => Ok(()),
            }
        })
        .await
    }

    /// Like [`Self::ping`], but each node must also have caught up, and be reached by a majority. This needs no user.
    pub async fn ping_settled(&self) -> Vec<NodeAnswer<()>> {
        self.ping_with(|_, link| async move {
            match HealthClient::new(link).check(HealthCheckRequest { service: "settled".to_owned() }).await {
                Ok(answer) if answer.get_ref().status() == ServingStatus::Serving => Ok(()),
                Ok(_) => {
                    Err("it runs, but the others cannot rely on it; /settled on its HTTP port says why".to_owned())
                }
                Err(status) if status.code() == Code::NotFound => {
                    Err("it stops, or its release is too old to tell".to_owned())
                }
                Err(status) => Err(describe(&status)),
            }
        })
        .await
    }

    async fn ping_with<F: Future<Output = Result<(), String>>>(
        &self,
        ask: impl Fn(String, Link) -> F,
    ) -> Vec<NodeAnswer<()>> {
        let deadline = Instant::now() + self.options().deadline;
        loop {
            let began = Instant::now();
            // A caller that waits gives a slow server all of its time.
            let left = if self.options().wait_for_nodes { deadline - began } else { Duration::ZERO };
            let limit = left.max(self.options().attempt_timeout);
            let mut asked = Vec::new();
            for address in self.nodes().seeds() {
                let asking = self.nodes().link(address).map(|link| timeout(limit, ask(address.clone(), link)));
                asked.push(async move {
                    let answer = match asking {
                        Ok(asking) => asking.await.unwrap_or_else(|_| Err(format!("no answer within {limit:.0?}"))),
                        Err(error) => Err(error.to_string()),
                    };
                    NodeAnswer { address: address.clone(), answer }
                });
            }
            let answers = join_all(asked).await;

            // The next round probably takes as long as this one.
            let is_last = !self.options().wait_for_nodes || Instant::now() + PAUSE + began.elapsed() >= deadline;
            if is_last || answers.iter().all(|node| node.answer.is_ok()) {
                return answers;
            }
            sleep(PAUSE).await;
        }
    }

    /// All users, roles and host rules.
    pub async fn show_access(&self) -> Result<v1::ShowAccessResponse, ClientError> {
        let request = v1::ShowAccessRequest::default();
        let plan = Plan::any_of(self.nodes().seeds());
        self.ask(plan, request, async |link, request| access(link).show_access(request).await).await
    }

    /// Like [`Self::show_access`], as the node at an address of [`Client::status`] knows them.
    pub async fn show_access_at(&self, address: &str) -> Result<v1::ShowAccessResponse, ClientError> {
        let request = v1::ShowAccessRequest::default();
        let plan = Plan::any_of([address]);
        self.ask(plan, request, async |link, request| access(link).show_access(request).await).await
    }

    /// Whether the user has this password at that node; `None` if the node needs no user. Needs the role `admin`.
    pub async fn has_password_at(
        &self,
        address: &str,
        user: &str,
        password: &str,
    ) -> Result<Option<bool>, ClientError> {
        let compare = Some(v1::LoginRequest { user: user.to_owned(), password: password.to_owned() });
        let request = v1::ShowAccessRequest { compare };
        let plan = Plan::any_of([address]).with_password(true);
        let answer = self.ask(plan, request, async |link, request| access(link).show_access(request).await).await?;
        Ok(answer.password_matches)
    }

    /// Turns access control on or off. This client must prove to be a user with the role `admin`, also to turn it on.
    pub async fn enable_access(&self, enabled: bool) -> Result<AccessChanged, ClientError> {
        // While access control is off, a request without a token is not refused in a way that leads to a login.
        if let Some(account) = &self.nodes().credentials().account {
            account.forget_refusals();
        }

        let request = v1::EnableAccessRequest { enabled };
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).enable_access(request).await).await
    }

    pub async fn add_user(&self, request: v1::AddUserRequest) -> Result<AccessChanged, ClientError> {
        let plan = self.plan_for_access_change().with_password(!request.password.is_empty());
        self.ask(plan, request, async |link, request| access(link).add_user(request).await).await
    }

    pub async fn remove_user(&self, name: &str) -> Result<AccessChanged, ClientError> {
        let request = v1::RemoveUserRequest { name: name.to_owned() };
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).remove_user(request).await).await
    }

    /// Ends all tokens of the user. An empty password removes the password. If it is this client's user, the client goes on with
    /// the new password.
    pub async fn set_password(&self, name: &str, password: &str) -> Result<AccessChanged, ClientError> {
        let request = v1::SetPasswordRequest { name: name.to_owned(), password: password.to_owned() };
        let plan = self.plan_for_access_change().with_password(!password.is_empty());
        let changed = self.ask(plan, request, async |link, request| access(link).set_password(request).await).await?;

        if let Some(account) = &self.nodes().credentials().account {
            account.note_password(name, password);
        }
        Ok(changed)
    }

    /// Changes the roles or limits of a user.
    pub async fn change_user(&self, request: v1::ChangeUserRequest) -> Result<AccessChanged, ClientError> {
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).change_user(request).await).await
    }

    pub async fn add_role(&self, request: v1::AddRoleRequest) -> Result<AccessChanged, ClientError> {
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).add_role(request).await).await
    }

    /// Also takes the role from its users.
    pub async fn remove_role(&self, name: &str) -> Result<AccessChanged, ClientError> {
        let request = v1::RemoveRoleRequest { name: name.to_owned() };
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).remove_role(request).await).await
    }

    /// Grants or revokes ranges of keys.
    pub async fn change_role(&self, request: v1::ChangeRoleRequest) -> Result<AccessChanged, ClientError> {
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).change_role(request).await).await
    }

    /// Replaces all host rules with those in `rules`, one a line. A text without a rule restores the default rules.
    pub async fn set_host_rules(&self, rules: &str) -> Result<AccessChanged, ClientError> {
        let request = v1::SetHostRulesRequest { rules: rules.to_owned() };
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).set_host_rules(request).await).await
    }

    /// Changes roles, their holders and the host rules in one step. Needs cluster version 11.
    pub async fn change_access_at_once(&self, request: v1::ChangeAccessRequest) -> Result<AccessChanged, ClientError> {
        let plan = self.plan_for_access_change();
        self.ask(plan, request, async |link, request| access(link).change_access(request).await).await
    }

    fn plan_for_access_change(&self) -> Plan {
        Plan::change_at_one_of(self.nodes().seeds())
    }
}
