//! The errors of invalid settings.

use serde::{Deserialize, Serialize};

use super::instead_of;

/// Why a setting was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SettingError {
    #[error("there is no setting \"{name}\"; {}", suggestion(.name, .nearest.as_deref()))]
    Unknown {
        /// The given name, shortened if it is long.
        name: String,
        /// The most similar name of a setting.
        nearest: Option<String>,
    },
    /// The value has the wrong type or is out of bounds.
    #[error("{name} cannot be \"{text}\"; expected {expected}")]
    Refused {
        name: String,
        /// The given value, shortened if it is long.
        text: String,
        /// The accepted values.
        expected: String,
    },
    /// Each value is valid, but `first` must not exceed `second`.
    #[error("{first} ({first_value}) must not exceed {second} ({second_value}): {rule}")]
    Conflict {
        first: String,
        first_value: String,
        second: String,
        second_value: String,
        /// The reason, for display.
        rule: String,
    },
    /// Only one of two settings may have a value.
    #[error("{first} and {second} cannot both be set; set one of them to an empty value")]
    Exclusive { first: String, second: String },
}

fn suggestion(name: &str, nearest: Option<&str>) -> String {
    let advice = instead_of(name).or_else(|| nearest.map(|name| format!("did you mean {name}?")));
    advice.unwrap_or_else(|| "\"understudy server --help\" and \"understudy config show\" list all settings".to_owned())
}
