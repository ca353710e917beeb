//! The file of `apply`, with all checks that need no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use understudy_api::v1;
use understudy_backup::base_backup::schedule::Schedule;
use understudy_rules::access::{BuiltIn, HostRule, Name, Range, Role, Secret};
use understudy_rules::settings::{Setting, Settings};
use understudy_server::config::setting_names;
use understudy_types::keyword::spells;
use understudy_types::limits::{HOST_RULES_MAX, check_key};
use understudy_types::text::shown;

use super::members::Members;
use super::rollout::Rollout;
use super::syntax::{self, Table, take};
use crate::connect::expanded;
use crate::connect::password::Source;
use crate::data::kv::range::{key_end, prefix_end};
use crate::output::print_note;

pub struct File {
    /// Files with the same owner, or without one, replace each other.
    pub owner: Option<Name>,
    /// By canonical name. `None` leaves the settings alone; an empty table resets those that files have set.
    pub settings: Option<BTreeMap<String, String>>,
    /// The settings that count as set by a file while the cluster remembers none.
    pub adopted: BTreeSet<String>,
    /// The installed release has applied its files without an owner.
    pub follows_unowned: bool,
    pub members: Members,
    pub access: AccessTable,
    /// `None` leaves the grants alone.
    pub roles: BTreeMap<Name, Option<Role>>,
    pub users: BTreeMap<Name, UserTable>,
    pub rollout: Rollout,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct AccessTable {
    pub enabled: Option<bool>,
    pub host_rules: Option<Vec<HostRule>>,
    pub remove_users: BTreeSet<Name>,
    pub remove_roles: BTreeSet<Name>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct UserTable {
    pub roles: Option<BTreeSet<Name>>,
    password_file: Option<PathBuf>,
    #[serde(skip)]
    pub password: Option<Secret>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct RoleTable {
    grants: Option<Vec<GrantTable>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct GrantTable {
    prefix: Option<String>,
    key: Option<String>,
    from: Option<String>,
    to: Option<String>,
    read: bool,
    write: bool,
}

impl File {
    pub fn read(path: &Path, prepares: bool) -> anyhow::Result<Self> {
        let mut file = Self::parse(&syntax::read(path)?)?;
        let dir = path.parent().unwrap_or(path);
        file.rollout.dir = dir.to_owned();
        file.adopted = file.rollout.installed_settings()?;
        if prepares {
            file.follows_unowned = file.rollout.lacks_revision()?;
            return Ok(file);
        }

        for user in file.users.values_mut() {
            if let Some(path) = &user.password_file {
                let password = Source::File(dir.join(expanded(path))).read()?;
                user.password = Some(Secret::new(password.as_str().to_owned()));
            }
        }
        Ok(file)
    }

    pub fn parse(text: &str) -> anyhow::Result<Self> {
        const TABLES: &str = "cluster, members, access, roles, users or rollout";
        let mut tables = syntax::parse(text)?;
        ensure!(!tables.is_empty(), "it is empty; give one of the tables {TABLES}");

        let file = Self {
            owner: take(&mut tables, "owner")?,
            settings: take::<Option<Table>>(&mut tables, "cluster")?.map(settings).transpose().context("[cluster]")?,
            adopted: BTreeSet::new(),
            follows_unowned: false,
            members: take(&mut tables, "members")?,
            access: take(&mut tables, "access")?,
            roles: named(&mut tables, "roles", role)?,
            users: named(&mut tables, "users", |table| Ok(serde_json::from_value(table)?))?,
            rollout: take(&mut tables, "rollout")?,
        };
        if let Some(key) = tables.keys().next() {
            bail!("there is no table \"{}\"; expected {TABLES}", shown(key));
        }

        file.members.check().context("[members]")?;
        file.check_access()?;
        Ok(file)
    }

    pub fn granted_roles(&self) -> impl Iterator<Item = &Name> {
        self.users.values().filter_map(|user| user.roles.as_ref()).flatten()
    }

    fn check_access(&self) -> anyhow::Result<()> {
        let AccessTable { host_rules, remove_users, remove_roles, .. } = &self.access;
        let rules = host_rules.as_ref().map_or(0, Vec::len);
        ensure!(
            rules <= HOST_RULES_MAX,
            "there are more than {HOST_RULES_MAX} host rules; use roles and address ranges"
        );

        for name in self.roles.keys().chain(remove_roles) {
            ensure!(BuiltIn::named(name.as_str()).is_none(), "role {name} is built in and cannot be changed");
        }
        for name in self.users.keys() {
            ensure!(!remove_users.contains(name), "user {name} is both wanted and in remove_users; choose one");
        }
        for name in self.roles.keys().chain(self.granted_roles()) {
            ensure!(!remove_roles.contains(name), "role {name} is both wanted and in remove_roles; choose one");
        }
        Ok(())
    }
}

/// Reads the tables `[key.NAME]`.
fn named<T>(tables: &mut Table, key: &str, read: fn(Value) -> anyhow::Result<T>) -> anyhow::Result<BTreeMap<Name, T>> {
    let mut all = BTreeMap::new();
    for (name, table) in take::<BTreeMap<Name, Value>>(tables, key)? {
        // serde would quote the value, which may be a password.
        ensure!(table.is_object(), "{key}.{name} must be a table");
        let entry = read(table).with_context(|| format!("[{key}.{name}]"))?;
        all.insert(name, entry);
    }
    Ok(all)
}

fn settings(table: Table) -> anyhow::Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for (name, value) in table {
        let setting = match Setting::find(&name) {
            Err(_) if setting_names().any(|known| spells(&name, known)) => {
                bail!("{name} is a server setting; it belongs in the configuration of each server")
            }
            found => found?,
        };
        let text = match value {
            Value::String(text) => text,
            Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
            Value::Bool(_) | Value::Number(_) => value.to_string(),
            Value::Null | Value::Array(_) | Value::Object(_) => bail!("{name} must be a string, a number or a boolean"),
        };

        setting.set(&mut Settings::default(), &text)?;
        if setting.name == "backup_schedule" {
            Schedule::check_matches(text.trim()).map_err(|why| anyhow!("cannot use backup_schedule: {why}"))?;
        }
        if let Some(warning) = setting.warning(&text) {
            print_note(format!("warning: {warning}"));
        }

        let earlier = all.insert(setting.name.to_owned(), text);
        ensure!(earlier.is_none(), "{} is given twice; give it once", setting.name);
    }
    Ok(all)
}

fn role(table: Value) -> anyhow::Result<Option<Role>> {
    let RoleTable { grants: Some(grants) } = serde_json::from_value(table)? else { return Ok(None) };
    Ok(Some(role_with(&grants.into_iter().map(grant).collect::<anyhow::Result<Vec<_>>>()?)))
}

fn grant(table: GrantTable) -> anyhow::Result<v1::Grant> {
    let GrantTable { prefix, key, from, to, read, write } = table;
    let keys = [prefix, key, from, to].map(|key| key.map(Bytes::from));
    ensure!(read || write, "a grant needs read = true, write = true, or both");
    ensure!(
        !keys.iter().flatten().any(Bytes::is_empty),
        "a grant has an empty key; the roles readonly and readwrite have all keys"
    );

    let (start, end) = match keys {
        [Some(prefix), None, None, None] => (prefix.clone(), prefix_end(&prefix)),
        [None, Some(key), None, None] => (key.clone(), key_end(&key)),
        [None, None, from, to] if from.is_some() || to.is_some() => (from.unwrap_or_default(), to.unwrap_or_default()),
        _ => bail!("a grant needs either prefix, or key, or from and to"),
    };
    ensure!(end.is_empty() || start < end, "a grant has no keys; from must come before to");
    [&start, &end].into_iter().filter(|key| !key.is_empty()).try_for_each(|key| check_key(key))?;
    Ok(v1::Grant { start, end, read, write })
}

pub fn role_with(grants: &[v1::Grant]) -> Role {
    let mut role = Role::default();
    for grant in grants {
        let range = Range { start: grant.start.to_vec(), end: (!grant.end.is_empty()).then(|| grant.end.to_vec()) };
        if grant.read {
            role.read.add(&range);
        }
        if grant.write {
            role.write.add(&range);
        }
    }
    role
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toml_and_json_mean_the_same() {
        let toml =
            "[cluster]\nBackup-Keep = 3\nadaptive_timeout = false\n[[roles.r.grants]]\nprefix = 'a'\nread = true";
        let json = r#"{"cluster": {"backup_keep": "3", "adaptive_timeout": false},
            "roles": {"r": {"grants": [{"from": "a", "to": "b", "read": true}]}}}"#;
        let [toml, json] = [toml, json].map(|text| File::parse(text).unwrap());
        assert_eq!(toml.settings, json.settings);
        assert_eq!(toml.roles, json.roles);
    }

    #[test]
    fn a_mistake_is_explained_without_a_secret() {
        for (text, hint) in [
            ("", "it is empty"),
            ("\n[users.a]\npassword = hidden", "line 3"),
            ("{\"cluster\": ", "line 1"),
            ("cluster.sync_mode =\u{a0}'async'", "no-break space"),
            ("{\"cluster\": \u{201c}hidden\u{201d}}", "typographic quotes"),
            ("owner = 'a/b'", "not a name"),
            ("[user.a]", "no table \"user\""),
            ("cluster.sync_mod = 'async'", "did you mean sync_mode"),
            ("cluster.sync_mode = 'often'", "expected one of"),
            ("cluster.sync_mode = ['async']", "must be a string"),
            ("cluster.listen = 'a:1'", "server setting"),
            ("cluster.backup_schedule = '0 0 30 2 *'", "backup_schedule"),
            ("cluster = { backup_keep = 1, backup-keep = 2 }", "twice"),
            (r#"{"users": {"a": {}, "\u0061": {"roles": ["admin"]}}}"#, "\"a\" is given twice"),
            (r#"{"users": {}, "x": [null, 1, -1, 0.5], "users": {}}"#, "\"users\" is given twice"),
            (r#"{"roles": {"r": {"grants": [{"key": "hidden", "key": "b"}]}}}"#, "\"key\" is given twice"),
            ("[users.a]\n[users.'a']", "duplicate"),
            ("users = { a = {}, a = { roles = ['admin'] } }", "duplicate"),
            ("users.a.password = 'hidden'", "password_file"),
            ("users.a = 'hidden'", "must be a table"),
            ("[users.'a b']", "not a name"),
            ("[roles.admin]", "built in"),
            ("roles.r.grants = [{ read = true }]", "either prefix"),
            ("roles.r.grants = [{ prefix = '', read = true }]", "empty key"),
            ("roles.r.grants = [{ prefix = 'a' }]", "read = true"),
            ("roles.r.grants = [{ from = 'b', to = 'a', read = true }]", "no keys"),
            ("access.host_rules = ['everybody']", "[access]"),
            ("access.remove_users = ['a']\n[users.a]", "choose one"),
            ("access.remove_roles = ['r']\nusers.a.roles = ['r']", "choose one"),
            ("members.remove = ['db-#']", "needs names"),
            ("members.remove = ['db-*']", "[members]"),
        ] {
            let error = format!("{:#}", File::parse(text).err().expect(text));
            assert!(error.contains(hint), "{text}: {error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }
}
