//! One setting of the table: its type, and how a text becomes its value.

use understudy_types::keyword::{choose, spells};
use understudy_types::text::{shown, without_credentials};
use understudy_types::{Feature, RepositoryUrl};

use super::{SETTINGS, SettingError, Settings, format_bytes, format_ms, nearest, parse_bytes, parse_ms};
use crate::sync::{StandbyNames, StandbyNamesError};

/// When a change of a setting takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakesEffect {
    /// As soon as a node has applied the change.
    AtOnce,
    /// For new connections.
    NextConnection,
    /// After a restart of the server.
    Restart,
}

impl TakesEffect {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AtOnce => "at once",
            Self::NextConnection => "next connection",
            Self::Restart => "restart",
        }
    }
}

/// A numeric setting.
#[derive(Debug, Clone, Copy)]
pub struct Number {
    pub(super) get: fn(&Settings) -> u64,
    pub(super) set: fn(&mut Settings, u64),
    /// The smallest value, except zero if `zero` is set.
    pub min: u64,
    pub max: u64,
    /// The meaning of zero, if zero is allowed although it is below `min`.
    pub zero: Option<&'static str>,
}

/// The type of a setting.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// `synchronous_standby_names`.
    StandbyNames,
    Choice {
        words: &'static [&'static str],
        get: fn(&Settings) -> &'static str,
        /// Takes an index of `words`.
        set: fn(&mut Settings, usize),
    },
    /// Any text that `parse` accepts. An empty text switches the function off.
    Text {
        get: fn(&Settings) -> &str,
        set: fn(&mut Settings, String),
        /// Returns the spelling that is stored, or `None` if the text is invalid. The text is never empty.
        parse: fn(&str) -> Option<String>,
        /// The accepted values, for display.
        expected: &'static str,
    },
    /// A duration in milliseconds.
    Time(Number),
    /// A size in bytes.
    Size(Number),
    Count(Number),
}

/// A row of the table of settings.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub name: &'static str,
    pub kind: Kind,
    pub takes: TakesEffect,
    /// The setting can be changed only when the cluster version allows this, because nodes with an older program would
    /// reject the change. `None` for the settings of the oldest supported cluster version.
    pub feature: Option<Feature>,
    /// One sentence without a full stop, for the documentation.
    pub doc: &'static str,
}

impl Setting {
    /// A setting of every supported cluster version that takes effect at once.
    pub(super) const fn new(name: &'static str, kind: Kind, doc: &'static str) -> Self {
        Self { name, kind, takes: TakesEffect::AtOnce, feature: None, doc }
    }

    /// Finds the setting with this name. The error suggests the most similar name.
    pub fn find(name: &str) -> Result<&'static Setting, SettingError> {
        SETTINGS.iter().find(|setting| spells(name, setting.name)).ok_or_else(|| SettingError::Unknown {
            name: shown(name),
            nearest: nearest(name, SETTINGS.iter().map(|setting| setting.name)).map(str::to_owned),
        })
    }

    /// The value as text, in the syntax of [`Setting::set`].
    pub fn get(&self, settings: &Settings) -> String {
        match self.kind {
            Kind::StandbyNames => settings.synchronous_standby_names.clone(),
            Kind::Choice { get, .. } => get(settings).to_owned(),
            Kind::Text { get, .. } => get(settings).to_owned(),
            Kind::Time(number) => format_ms((number.get)(settings)),
            Kind::Size(number) => format_bytes((number.get)(settings)),
            Kind::Count(number) => (number.get)(settings).to_string(),
        }
    }

    /// The default as text, in the syntax of [`Setting::set`].
    pub fn default(&self) -> String {
        self.get(&Settings::of_new_cluster())
    }

    /// Parses and changes this setting. On an error nothing is changed. `check` finds conflicts with other settings.
    pub fn set(&self, settings: &mut Settings, text: &str) -> Result<(), SettingError> {
        let refused =
            || SettingError::Refused { name: self.name.to_owned(), text: shown(text), expected: self.expected() };
        let mut number = |number: Number, given: Option<u64>| {
            let given = given.filter(|given| number.holds(*given)).ok_or_else(refused)?;
            (number.set)(settings, given);
            Ok(())
        };
        match self.kind {
            Kind::StandbyNames => {
                StandbyNames::parse(text).map_err(|error| SettingError::Refused {
                    name: self.name.to_owned(),
                    text: shown(text),
                    expected: format!("{}; {}", self.expected(), problem(&error)),
                })?;
                settings.synchronous_standby_names = text.to_owned();
                Ok(())
            }
            Kind::Choice { words, set, .. } => {
                let word = choose(text, words, |word| word).ok_or_else(refused)?;
                set(settings, words.iter().position(|other| *other == word).ok_or_else(refused)?);
                Ok(())
            }
            Kind::Text { set, parse, .. } => {
                let parsed = if text.trim().is_empty() { Some(String::new()) } else { parse(text.trim()) };
                set(settings, parsed.ok_or_else(|| self.refuse_text(text))?);
                Ok(())
            }
            Kind::Time(of) => number(of, parse_ms(text)),
            Kind::Size(of) => number(of, parse_bytes(text)),
            Kind::Count(of) => number(of, text.trim().parse().ok()),
        }
    }

    /// A URL may contain a password, which the error must not show.
    fn refuse_text(&self, text: &str) -> SettingError {
        let text =
            if self.name == "archive_url" { RepositoryUrl::shown(text) } else { shown(&without_credentials(text)) };
        SettingError::Refused { name: self.name.to_owned(), text, expected: self.expected() }
    }

    /// A warning if `text` is valid, but probably does not mean what its author thinks.
    pub fn warning(&self, text: &str) -> Option<String> {
        let is_in_megabytes_elsewhere =
            matches!(self.name, "wal_keep_size" | "max_slot_wal_keep_size" | "max_wal_size");
        // As megabytes, a larger number would be out of bounds.
        let number = text.trim().parse::<u64>().ok().filter(|number| (1..1 << 20).contains(number))?;
        is_in_megabytes_elsewhere.then(|| {
            format!(
                "{} = {number} means bytes, but PostgreSQL reads this number as megabytes; write {number}MB or {number}B",
                self.name
            )
        })
    }

    /// The type in one word.
    pub fn unit(&self) -> &'static str {
        match self.kind {
            Kind::StandbyNames => "rule",
            Kind::Choice { .. } => "word",
            Kind::Text { .. } => "text",
            Kind::Time(_) => "time",
            Kind::Size(_) => "size",
            Kind::Count(_) => "number",
        }
    }

    /// The bounds for display, such as `500ms to 1h`.
    pub fn bounds(&self) -> String {
        match self.kind {
            Kind::StandbyNames => "at most 8KiB".to_owned(),
            Kind::Choice { words, .. } => words.join(", "),
            Kind::Text { expected, .. } => expected.to_owned(),
            Kind::Time(number) => number.bounds(format_ms),
            Kind::Size(number) => number.bounds(format_bytes),
            Kind::Count(number) => number.bounds(|count| count.to_string()),
        }
    }

    /// The accepted values, for error messages.
    fn expected(&self) -> String {
        match self.kind {
            Kind::StandbyNames => "a rule such as ANY 1 (*) or FIRST 2 (a, b, c), or an empty value".to_owned(),
            Kind::Choice { .. } => format!("one of {}", self.bounds()),
            Kind::Text { expected, .. } => format!("{expected}, or an empty value"),
            Kind::Time(_) => format!("a time from {}, with a unit such as 250ms, 30s or 5min", self.bounds()),
            Kind::Size(_) => format!("a size from {}, with a unit such as 64kB, 16MB or 1GiB", self.bounds()),
            Kind::Count(_) => format!("a number from {}", self.bounds()),
        }
    }
}

impl Number {
    fn holds(&self, given: u64) -> bool {
        (self.min..=self.max).contains(&given) || (given == 0 && self.zero.is_some())
    }

    fn bounds(&self, print: impl Fn(u64) -> String) -> String {
        let zero = self.zero.map_or_else(String::new, |means| format!(", or 0 ({means})"));
        format!("{} to {}{zero}", print(self.min), print(self.max))
    }
}

/// Describes what is wrong with a rule, without quoting the rule, which may be long.
fn problem(error: &StandbyNamesError) -> String {
    match error {
        StandbyNamesError::Unexpected { column, found, expected, .. } => {
            format!("found {} at column {column}, expected {expected}", shown(found))
        }
        StandbyNamesError::Unterminated { column, .. } => {
            format!("the quoted name at column {column} has no closing quote")
        }
        StandbyNamesError::Number { column, number, .. } => {
            format!("the number of standbys at column {column} is {}, expected 1 to 2147483647", shown(number))
        }
        StandbyNamesError::TooLong { bytes } => {
            format!("it has {bytes} bytes, but at most {} are allowed", StandbyNames::BYTES_MAX)
        }
    }
}
