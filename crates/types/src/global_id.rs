use std::fmt;
use std::str::FromStr;

use crate::text::shown;

/// Names a prepared transaction: 1 to 199 bytes of text, as in PostgreSQL, without control characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GlobalId(String);

impl GlobalId {
    pub const BYTES_MAX: usize = 199;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for GlobalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{}\" is not a global id: expected 1 to 199 bytes without control characters", .text.escape_debug())]
pub struct GlobalIdError {
    /// Truncated if it is long.
    pub text: String,
}

impl FromStr for GlobalId {
    type Err = GlobalIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = (1..=Self::BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control);
        if is_valid { Ok(Self(text.to_owned())) } else { Err(GlobalIdError { text: shown(text) }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_short_text_without_control_characters() {
        for text in ["a", "transfer 7/ü", &"x".repeat(199)] {
            assert_eq!(text.parse::<GlobalId>().unwrap().as_str(), text);
        }
        for text in ["", "a\nb", "\u{1b}[2J", &"x".repeat(200)] {
            let refusal = text.parse::<GlobalId>().unwrap_err().to_string();
            assert!(!refusal.chars().any(char::is_control), "{refusal}");
        }
    }
}
