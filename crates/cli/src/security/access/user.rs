//! `understudy user`.

use anyhow::ensure;
use understudy_api::v1;
use understudy_client::{Client, ClientError};
use understudy_types::DurabilityLevel;

use super::args::{UserCommand, UserRolesArgs};
use super::changed;
use crate::connect::password::new_password;
use crate::exit::UsageError;
use crate::output::{Report, Table, bytes_text, or_dash, value_or_dash, yes_or_no};

pub async fn run(client: &Client, command: UserCommand) -> anyhow::Result<Report> {
    let change = v1::ChangeUserRequest::default();
    let (what, done) = match command {
        UserCommand::List => {
            let users = client.show_access().await?.users;
            return Ok(Report::new(table(&users), &users));
        }
        UserCommand::Add { name, roles, password, if_not_exists, reuse_name } => {
            // In etcdctl, what follows a colon is the password.
            ensure!(
                !name.contains(':') || password.no_password || password.new_password_file.is_some(),
                UsageError(
                    "give only the name; the command asks for the password. A name with a colon needs --no-password or \
                     --new-password-file"
                        .to_owned()
                )
            );
            let password = new_password(&name, password)?.as_str().to_owned();
            let what = match roles.is_empty() {
                true => format!("added user {name}, who has no role yet; see `understudy user grant`"),
                false => format!("added user {name} with {}", listed(&roles)),
            };
            let request = v1::AddUserRequest { name: name.clone(), password, roles, limits: None, reuse_name };
            match client.add_user(request).await {
                Err(ClientError::Invalid { .. }) if if_not_exists && exists(client, &name).await? => {
                    return Ok(Report::unchanged(&format!("user {name} exists already")));
                }
                done => (what, done?),
            }
        }
        UserCommand::Remove { name, if_exists } => match client.remove_user(&name).await {
            Err(ClientError::Invalid { .. }) if if_exists && !exists(client, &name).await? => {
                return Ok(Report::unchanged(&format!("there is no user {name}")));
            }
            done => (format!("removed user {name}"), done?),
        },
        UserCommand::Passwd { name, password } => {
            let name = match name {
                Some(name) => name,
                None => client.who_am_i().await?.user,
            };
            ensure!(!name.is_empty(), UsageError("give the name of the user".to_owned()));
            let password = new_password(&name, password)?;
            let which = if password.is_empty() { "no" } else { "a new" };
            let what = format!("user {name} has {which} password now, and earlier tokens have ended");
            (what, client.set_password(&name, &password).await?)
        }
        UserCommand::Grant(UserRolesArgs { name, roles }) => {
            let what = format!("user {name} has {} now", listed(&roles));
            (what, client.change_user(v1::ChangeUserRequest { name, add_roles: roles, ..change }).await?)
        }
        UserCommand::Revoke(UserRolesArgs { name, roles }) => {
            let what = format!("user {name} no longer has {}", listed(&roles));
            (what, client.change_user(v1::ChangeUserRequest { name, remove_roles: roles, ..change }).await?)
        }
        UserCommand::Limit { name, requests, bytes } => {
            let what = format!("changed the limits of user {name}");
            let request =
                v1::ChangeUserRequest { name, requests_per_second: requests, bytes_per_second: bytes, ..change };
            (what, client.change_user(request).await?)
        }
        UserCommand::Durability { name, level, .. } => {
            let text = level.map_or("that of the cluster", DurabilityLevel::as_str);
            (format!("the default durability of user {name} is {text} now"), set_durability(client, name, level).await?)
        }
    };
    Ok(changed(&what, &done))
}

async fn exists(client: &Client, name: &str) -> Result<bool, ClientError> {
    Ok(client.show_access().await?.users.iter().any(|user| user.name == name))
}

async fn set_durability(
    client: &Client,
    name: String,
    level: Option<DurabilityLevel>,
) -> anyhow::Result<v1::AccessChanged> {
    let wanted = level.map_or(v1::Durability::Unspecified, Into::into);
    let request = v1::ChangeUserRequest {
        name,
        default_durability: wanted.into(),
        clear_default_durability: level.is_none(),
        ..v1::ChangeUserRequest::default()
    };
    Ok(client.change_user(request).await?)
}

pub(super) fn level_text(level: v1::Durability) -> String {
    value_or_dash(Some(level).filter(|level| *level != v1::Durability::Unspecified))
}

fn listed(roles: &[String]) -> String {
    format!("the role{} {}", if roles.len() == 1 { "" } else { "s" }, roles.join(", "))
}

pub(super) fn table(users: &[v1::User]) -> String {
    let limits = |user: &v1::User| user.limits.unwrap_or_default();
    let set = |limit: u64| (limit > 0).then_some(limit);
    Table::of(users)
        .text("USER", |user| &user.name)
        .text("ROLES", |user| or_dash(&user.roles.join(",")))
        .text("PASSWORD", |user| yes_or_no(user.has_password))
        .number("REQUESTS/S", |user| value_or_dash(set(limits(user).requests_per_second)))
        .number("BYTES/S", |user| value_or_dash(set(limits(user).bytes_per_second).map(bytes_text)))
        .text("DURABILITY", |user| level_text(user.default_durability()))
        .render()
}
