//! Reduces reports and log lines to what is known to be harmless.
//!
//! An error may quote a key, a URL, or the output of a shell command, and no pattern finds all of those. So nothing here looks for
//! secrets. A text keeps only the phrases that occur in the server's source code (`build.rs` collects them), the names and addresses
//! of members, the names of settings, and quantities. A new field or message is therefore safe without a change here.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use understudy_api::{convert, v1};
use understudy_rules::settings::SETTINGS;
use understudy_rules::state::ClusterState;
use understudy_telemetry::recent::LogLine;
use understudy_types::Lsn;

use crate::config::SERVER_SETTINGS;

const PHRASES: &str = include_str!(concat!(env!("OUT_DIR"), "/phrases.txt"));
/// Stands for what was left out.
const GAP: &str = "[...]";
const OS_ERROR_MAX: i32 = 133;
const PUNCTUATION: [char; 7] = [',', ';', ':', '.', '(', ')', '`'];
const UNITS: [&str; 12] = ["ms", "s", "min", "h", "d", "days", "B", "bytes", "KiB", "MiB", "GiB", "TiB"];
/// Single words that messages have between two placeholders.
const LINKS: &str = "a and at by for from has in is of on or to was with node member primary slot \
    subscription timeline standby off true false";

/// The fields of reports and log lines that begin with a variant of an enum, an id or a version. What follows is redacted.
const PLAIN_FIELDS: &str = "binary_commit binary_version commit handicap incarnation method mode node_id outcome phase \
    raft_role role state sync_state system_id task tls_mode trace_id version";
/// The units of settings whose values are parsed into numbers, choices, node names or addresses.
const PLAIN_UNITS: &str = "address addresses members number rule size switch time word";
/// The settings of the unit `text` that are shown. Of commands, paths and URLs, a bundle says only that they are set.
const PLAIN_SETTINGS: &str = "absent_exit_codes backup_schedule creation_wait etcd_alarms etcd_version finish_upgrade_after \
    ignore_backups_of log_format log_level max_async_lag name recovery_min_apply_delay restore_fence restore_intent \
    site slow_call_time survivor system_id tls_mode upstream";

fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn bare(word: &str) -> &str {
    word.trim_matches(PUNCTUATION)
}

pub(super) struct Redactor {
    /// By their first word.
    phrases: BTreeMap<String, Vec<Vec<String>>>,
    names: BTreeSet<String>,
}

impl Redactor {
    pub fn new(cluster: &ClusterState) -> Self {
        let os_errors = (1..=OS_ERROR_MAX).map(|code| std::io::Error::from_raw_os_error(code).to_string());
        let mut phrases = BTreeMap::<_, Vec<_>>::new();
        for phrase in PHRASES.lines().map(str::to_owned).chain(os_errors) {
            let words: Vec<String> = phrase.split(' ').map(|word| bare(word).to_owned()).collect();
            phrases.entry(words[0].clone()).or_default().push(words);
        }

        let mut names: BTreeSet<String> = cluster.former_members.values().map(ToString::to_string).collect();
        for (id, member) in &cluster.members {
            names.extend([id.to_string(), member.name.to_string(), member.tags.site.clone()]);
            names.extend([member.address.clone(), member.tags.client_address.clone()]);
        }
        names.extend(SETTINGS.iter().map(|setting| setting.name.to_owned()));
        names.extend(SERVER_SETTINGS.iter().map(|setting| setting.name.to_owned()));
        names.extend(["understudy".to_owned(), "--expect-cluster".to_owned(), cluster.system_id.to_string()]);
        names.remove("");
        Self { phrases, names }
    }

    pub fn text(&self, text: &str) -> String {
        let words: Vec<&str> = text.split_whitespace().collect();
        let mut kept: Vec<&str> = Vec::new();
        let mut rest = &words[..];
        let mut is_quoted = false;
        while !rest.is_empty() {
            let follows_gap = kept.last() == Some(&GAP);
            let harmless = if is_quoted { 0 } else { self.harmless_words(rest, follows_gap) };
            let (taken, later) = rest.split_at(harmless.max(1));
            if harmless > 0 {
                kept.extend(taken);
            } else if !follows_gap {
                kept.push(GAP);
            }

            for word in taken {
                is_quoted ^= word.replace("\\\\", "").replace("\\\"", "").matches('"').count() % 2 == 1;
            }
            rest = later;
        }
        kept.join(" ")
    }

    /// How many of the first `words` may be kept.
    fn harmless_words(&self, words: &[&str], follows_gap: bool) -> usize {
        let first = bare(words[0]);
        let matches = |phrase: &&Vec<String>| {
            phrase.len() <= words.len() && phrase.iter().zip(words).all(|(known, word)| known == bare(word))
        };
        if let Some(length) = self.phrases.get(first).into_iter().flatten().filter(matches).map(Vec::len).max() {
            return length;
        }

        if is_number(first) && words.get(1).is_some_and(|unit| UNITS.contains(&bare(unit))) {
            return 2;
        }
        let is_quantity = UNITS.iter().any(|unit| first.strip_suffix(unit).is_some_and(is_number));
        let is_small = lists(LINKS, first) || (is_number(first) && first.len() <= 3);
        usize::from(self.names.contains(first) || is_position(first) || (!follows_gap && (is_small || is_quantity)))
    }

    fn field(&self, name: &str, text: &str) -> String {
        let is_time = text.ends_with('Z') && text.parse::<prost_types::Timestamp>().is_ok();
        if is_time {
            return text.to_owned();
        }
        if !lists(PLAIN_FIELDS, name) {
            return self.text(text);
        }
        match text.split_once(|character: char| !character.is_ascii_alphanumeric() && !"_./".contains(character)) {
            Some((first, rest)) => format!("{first} {}", self.text(rest)),
            None => text.to_owned(),
        }
    }

    /// Redacts a report, which has the field name `name`.
    pub fn json(&self, name: &str, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.field(name, text),
            // Bytes are serialized as numbers.
            Value::Array(items) if items.iter().any(Value::is_number) => *value = GAP.into(),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(name, item)),
            Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| self.json(name, value)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    pub fn setting(&self, setting: &v1::Setting) -> Value {
        let v1::Setting { name, value, default_value, unit, .. } = setting;
        let shown = if value == default_value || lists(PLAIN_UNITS, unit) || lists(PLAIN_SETTINGS, name) {
            value.clone()
        } else {
            let scheme = ["s3://", "az://", "gs://", "file://"].into_iter().find(|scheme| value.starts_with(scheme));
            format!("{}{GAP}", scheme.unwrap_or_default())
        };
        json!({
            "name": name,
            "value": shown,
            "default_value": default_value,
            "pending_restart": setting.pending_restart,
            "problem": self.text(&setting.problem),
        })
    }

    pub fn log_line(&self, line: &LogLine) -> String {
        let mut out = format!("{} {} {}:", convert::timestamp_from_millis(line.unix_ms), line.level, line.target);
        for field in &line.fields {
            let is_message = field.name == "message";
            let text = match (line.target, field.name) {
                _ if field.is_number => field.text.clone(),
                // One word makes no phrase.
                (_, "message") if field.text.bytes().all(|byte| byte.is_ascii_lowercase()) => field.text.clone(),
                ("understudy_database::activity", "stages") => field.text.clone(),
                (_, name) => self.field(name, &field.text),
            };
            out += &if is_message { format!(" {text}") } else { format!(" {}={text:?}", field.name) };
        }
        out + "\n"
    }
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Only the spelling that the server prints counts, because a key such as `a/1` also parses as an LSN.
fn is_position(word: &str) -> bool {
    let (lsn, timeline) = word.split_once('@').unwrap_or((word, "0"));
    is_number(timeline) && lsn.parse::<Lsn>().is_ok_and(|parsed| parsed.to_string() == lsn)
}

#[cfg(test)]
mod tests {
    use understudy_types::NodeId;

    use super::*;

    fn redactor() -> Redactor {
        let former_members = [(NodeId::new(1), "n1".parse().unwrap())].into();
        Redactor::new(&ClusterState { former_members, ..ClusterState::default() })
    }

    #[test]
    fn a_message_of_the_server_stays_readable() {
        for text in [
            "the disk of n1 is slow: a flush takes 1500 ms",
            "WAL cannot be archived: No space left on device (os error 28)",
            "0/010000A0@2",
        ] {
            assert_eq!(redactor().text(text), text);
        }
    }

    #[test]
    fn whatever_was_put_into_a_message_is_left_out() {
        let redactor = redactor();
        for foreign in ["hunter2", "password", "a/1", "40128888", "s3://me:pw@bucket", r#""x \" the disk of n1 42 y""#]
        {
            assert_eq!(redactor.text(&format!("WAL cannot be archived: {foreign}")), "WAL cannot be archived: [...]");
        }
    }

    #[test]
    fn an_enum_keeps_only_its_variant() {
        for text in [r#"Rejected { prefix: "shop/" }"#, r#"Rejected("shop/")"#, "Rejected([107, 101, 121])"] {
            assert_eq!(redactor().field("outcome", text), "Rejected [...]");
        }
    }

    #[test]
    fn unknown_fields_and_settings_keep_only_numbers() {
        let mut report = json!({ "new": [{ "start": [107, 101, 121], "prefix": "shop/", "count": 7 }] });
        redactor().json("", &mut report);
        assert_eq!(report, json!({ "new": [{ "start": GAP, "prefix": GAP, "count": 7 }] }));

        let setting =
            v1::Setting { name: "new".into(), unit: "text".into(), value: "123".into(), ..Default::default() };
        assert_eq!(redactor().setting(&setting)["value"], GAP);
    }
}
