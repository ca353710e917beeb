//! `understudy access`, `login`, `whoami` and `ping`. The modules have `user` and `role`.

pub mod args;
pub mod role;
pub mod user;

use serde_json::{Value, json};
use understudy_api::v1;
use understudy_client::{Client, StatusError};
use understudy_types::{SystemId, command_for};

use self::args::AccessCommand;
use crate::args::Global;
use crate::connect::{self, Connection};
use crate::exit::Exit;
use crate::input::read_text;
use crate::output::{Report, fields, or_dash, print_note, yes_or_no};

pub async fn run(global: &Global, command: AccessCommand) -> anyhow::Result<Report> {
    match command {
        AccessCommand::Show => {
            let client = connect::client(global).await?;
            let access = client.show_access().await?;
            let roles: Vec<Value> = access.roles.iter().map(role::json).collect();
            let json = json!({
                "enabled": access.enabled,
                "strict_rights": access.strict_rights,
                "users": access.users,
                "roles": roles,
                "host_rules": access.host_rules,
            });
            let cluster = if access.enabled {
                None
            } else {
                // Only the advice names the cluster.
                global.output.for_text(client.system_id()).await.transpose()?
            };
            Ok(Report::new(overview(cluster.unwrap_or_default(), &access), json))
        }
        AccessCommand::Enable => {
            let done = connect::client(global).await?.enable_access(true).await?;
            Ok(changed("access control is on: every request needs a user", &done))
        }
        AccessCommand::Disable => {
            let done = connect::client(global).await?.enable_access(false).await?;
            Ok(changed("access control is off: everybody who can connect may do everything", &done))
        }
        AccessCommand::Regain(args) => crate::security::regain::run(global, args).await,
        AccessCommand::SetHosts { file } => {
            let client = connect::client(global).await?;
            let done = client.set_host_rules(&read_text(&file)?).await?;
            Ok(changed("the host rules are replaced; see understudy access show", &done))
        }
    }
}

fn overview(cluster: SystemId, access: &v1::ShowAccessResponse) -> String {
    let state =
        if access.enabled { "on" } else { &format!("off; `{}` turns it on", command_for(cluster, "access enable")) };
    let rules: String = access.host_rules.iter().map(|rule| format!("{rule}\n")).collect();
    let (users, roles) = (user::table(&access.users), role::table(&access.roles));
    format!("access control is {state}\n\n{users}\n{roles}\nHOST RULES\n{rules}")
}

/// Prints only the token, so that a script can use it.
pub async fn login(global: &Global) -> anyhow::Result<Report> {
    let connection = Connection::of(global)?;
    let (user, password) = connection.login()?;
    if global.expect_cluster.is_some() {
        connect::client_with(global, connection.transport().password(user, password.as_str())).await?;
    }
    let client = Client::connect_with(global.endpoints.clone(), global.options(), connection.transport()).await?;
    let answer = client.login(user, &password).await?;
    Ok(Report::new(format!("{}\n", answer.token), &answer))
}

pub async fn who_am_i(client: &Client) -> anyhow::Result<Report> {
    let me = client.who_am_i().await?;
    let text = fields(
        16,
        [
            ("user", or_dash(&me.user)),
            ("roles", or_dash(&me.roles.join(", "))),
            ("method", or_dash(&me.method)),
            ("address", me.address.clone()),
            ("TLS", yes_or_no(me.tls).to_owned()),
            ("access control", if me.enabled { "on" } else { "off" }.to_owned()),
            ("durability", user::level_text(me.default_durability())),
        ],
    );
    Ok(Report::new(text, &me))
}

pub async fn ping(global: &Global, settled: bool) -> anyhow::Result<Report> {
    if global.expect_cluster.is_some() {
        // Only a user learns the id of the cluster.
        connect::client(global).await?;
    }
    let security = Connection::of(global)?.transport();
    let client = Client::connect_with(global.endpoints.clone(), global.options(), security).await?;
    let answers = if settled { client.ping_settled().await } else { client.ping().await };
    if !settled && answers.iter().all(|node| node.answer.is_err()) {
        return Err(StatusError::no_answer(&answers).into());
    }

    let [field, yes, no] =
        if settled { ["settled", "is settled", "is not settled"] } else { ["answers", "answers", "does not answer"] };
    let (mut text, mut json) = (String::new(), Vec::new());
    for node in &answers {
        let why = node.answer.as_ref().err();
        let said = why.map_or_else(|| yes.to_owned(), |why| format!("{no}: {why}"));
        text += &format!("{} {said}\n", node.address);
        json.push(json!({ "address": node.address, field: why.is_none(), "why": why }));
    }
    let exit = if answers.iter().all(|node| node.answer.is_ok()) { Exit::Done } else { Exit::Failed };
    Ok(Report::new(text, json).exit(exit))
}

fn changed(what: &str, done: &v1::AccessChanged) -> Report {
    warn_of_pending_members(done);
    Report::new(format!("{what}\n"), done)
}

pub fn warn_of_pending_members(done: &v1::AccessChanged) {
    if !done.pending_members.is_empty() {
        let members = done.pending_members.join(", ");
        print_note(format!(
            "warning: the earlier rules apply at these members until they are in contact again: {members}"
        ));
    }
}
