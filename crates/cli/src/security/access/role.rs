//! `understudy role`.

use serde_json::{Map, Value, json};
use understudy_api::v1;
use understudy_client::{Client, ClientError};

use super::args::{GrantArgs, RoleCommand};
use super::changed;
use crate::data::kv::key_of;
use crate::data::kv::range::{key_end, prefix_end};
use crate::exit::UsageError;
use crate::output::{Report, Table, insert_bytes, value_or_dash, yes_or_no};

pub async fn run(client: &Client, command: RoleCommand) -> anyhow::Result<Report> {
    let change = v1::ChangeRoleRequest::default();
    let (what, done) = match command {
        RoleCommand::List => {
            let roles = client.show_access().await?.roles;
            return Ok(Report::new(table(&roles), roles.iter().map(json).collect::<Vec<_>>()));
        }
        RoleCommand::Add { args, if_not_exists } => {
            let is_bare = !has_keys(&args) && !args.read && !args.write;
            let grant = if is_bare { None } else { Some(grant_of(&args)?) };
            let may =
                grant.as_ref().map_or_else(|| "has no keys yet".to_owned(), |grant| format!("may {}", text(grant)));
            let name = args.name;
            let what = format!("added role {name}, which {may}");
            match client.add_role(v1::AddRoleRequest { name: name.clone(), grants: Vec::from_iter(grant) }).await {
                Err(ClientError::Invalid { .. }) if if_not_exists && exists(client, &name).await? => {
                    return Ok(Report::unchanged(&format!("role {name} exists already")));
                }
                done => (what, done?),
            }
        }
        RoleCommand::Remove { name, if_exists } => match client.remove_role(&name).await {
            Err(ClientError::Invalid { .. }) if if_exists && !exists(client, &name).await? => {
                return Ok(Report::unchanged(&format!("there is no role {name}")));
            }
            done => (format!("removed role {name}"), done?),
        },
        RoleCommand::Grant(args) => {
            let grant = grant_of(&args)?;
            let what = format!("role {} may {}", args.name, text(&grant));
            (what, client.change_role(v1::ChangeRoleRequest { name: args.name, grant: vec![grant], ..change }).await?)
        }
        RoleCommand::Revoke(mut args) => {
            (args.read, args.write) = (args.read || !args.write, args.write || !args.read);
            let grant = grant_of(&args)?;
            let what = format!("role {} may no longer {}", args.name, text(&grant));
            (what, client.change_role(v1::ChangeRoleRequest { name: args.name, revoke: vec![grant], ..change }).await?)
        }
    };
    Ok(changed(&what, &done))
}

async fn exists(client: &Client, name: &str) -> Result<bool, ClientError> {
    Ok(client.show_access().await?.roles.iter().any(|role| role.name == name))
}

fn has_keys(args: &GrantArgs) -> bool {
    [&args.prefix, &args.key, &args.from, &args.to].iter().any(|key| key.is_some())
}

fn grant_of(args: &GrantArgs) -> Result<v1::Grant, UsageError> {
    let usage = |text: &str| Err(UsageError(text.to_owned()));
    if !has_keys(args) {
        return usage("give --prefix, --key, or --from and --to; the roles readonly and readwrite have all keys");
    }
    if !args.read && !args.write {
        return usage("give --read, --write or both");
    }
    let key = |text: &Option<String>| text.clone().map(|text| key_of(text, args.keys)).transpose();
    let (start, end) = match (key(&args.prefix)?, key(&args.key)?) {
        (Some(prefix), _) => (prefix.clone(), prefix_end(&prefix)),
        (None, Some(key)) => (key.clone(), key_end(&key)),
        (None, None) => (key(&args.from)?.unwrap_or_default(), key(&args.to)?.unwrap_or_default()),
    };
    if !end.is_empty() && end <= start {
        return usage("the range has no keys; --from must come before --to");
    }
    Ok(v1::Grant { start, end, read: args.read, write: args.write })
}

fn rights(grant: &v1::Grant) -> &'static str {
    match (grant.read, grant.write) {
        (true, true) => "read and write",
        (true, false) => "read",
        (false, true) => "write",
        (false, false) => "-",
    }
}

fn keys(grant: &v1::Grant) -> String {
    let quoted = |key: &[u8]| match std::str::from_utf8(key) {
        Ok(text) => format!("\"{text}\""),
        Err(_) => format!("\"{}\"", key.escape_ascii()),
    };
    let v1::Grant { start, end, .. } = grant;
    match (start.is_empty(), end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys before {}", quoted(end)),
        (false, true) => format!("the keys from {} on", quoted(start)),
        (false, false) if *end == key_end(start) => format!("the key {}", quoted(start)),
        (false, false) if *end == prefix_end(start) => format!("the keys with the prefix {}", quoted(start)),
        (false, false) => format!("the keys from {} to before {}", quoted(start), quoted(end)),
    }
}

pub fn text(grant: &v1::Grant) -> String {
    format!("{} {}", rights(grant), keys(grant))
}

pub(super) fn table(roles: &[v1::Role]) -> String {
    let mut rows = Vec::new();
    for role in roles {
        if role.grants.is_empty() {
            rows.push((role, None));
        }
        rows.extend(role.grants.iter().map(|grant| (role, Some(grant))));
    }

    Table::of(&rows)
        .text("ROLE", |(role, _)| &role.name)
        .text("BUILT IN", |(role, _)| yes_or_no(role.built_in))
        .text("MAY", |(_, grant)| value_or_dash(grant.map(rights)))
        .text("KEYS", |(_, grant)| value_or_dash(grant.map(keys)))
        .render()
}

/// Keys are text or base64, as in all other output.
pub(super) fn json(role: &v1::Role) -> Value {
    let grant = |grant: &v1::Grant| {
        let mut object =
            Map::from_iter([("read".to_owned(), grant.read.into()), ("write".to_owned(), grant.write.into())]);
        insert_bytes(&mut object, "start", &grant.start);
        insert_bytes(&mut object, "end", &grant.end);
        Value::Object(object)
    };
    json!({ "name": role.name, "built_in": role.built_in, "grants": role.grants.iter().map(grant).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command_line::{Cli, Command};

    fn grant(flags: &str) -> Result<String, String> {
        let line = format!("understudy role grant r {flags}");
        let cli = Cli::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
        let Command::Role(RoleCommand::Grant(args)) = cli.command else { panic!("not a grant") };
        grant_of(&args).map(|grant| text(&grant)).map_err(|error| error.to_string())
    }

    #[test]
    fn a_range_is_shown_as_it_was_given() {
        for (flags, shown) in [
            ("--prefix shop/ --read --write", "read and write the keys with the prefix \"shop/\""),
            ("--key k --read", "read the key \"k\""),
            ("--from a --to c --write", "write the keys from \"a\" to before \"c\""),
            ("--to c --read", "read the keys before \"c\""),
            ("--prefix ff --hex-key --read", "read the keys from \"\\xff\" on"),
        ] {
            assert_eq!(grant(flags).as_deref(), Ok(shown));
        }
    }

    #[test]
    fn no_mistake_grants_all_keys() {
        for flags in ["--read", "--prefix= --read", "--from= --read", "--prefix a", "--from b --to a --read"] {
            grant(flags).expect_err(flags);
        }
    }
}
