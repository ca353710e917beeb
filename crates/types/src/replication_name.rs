use std::fmt;
use std::str::FromStr;

use crate::text::shown;

/// Names a slot or a subscription, by PostgreSQL's rule for slots.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicationName(String);

impl ReplicationName {
    pub const BYTES_MAX: usize = 63;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ReplicationName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{}\" is not a valid name: expected 1 to 63 characters of a-z, 0-9 and _", .text.escape_debug())]
pub struct ReplicationNameError {
    /// Truncated if it is long.
    pub text: String,
}

impl FromStr for ReplicationName {
    type Err = ReplicationNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        let is_valid = (1..=Self::BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed);
        if is_valid { Ok(Self(text.to_owned())) } else { Err(ReplicationNameError { text: shown(text) }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_lower_case_letters_digits_and_underscores() {
        for text in ["a", "0_search_2", &"x".repeat(63)] {
            assert_eq!(text.parse::<ReplicationName>().unwrap().as_str(), text);
        }
        for text in ["", "A", "a-b", "ü", "\u{1b}[2J", &"x".repeat(64)] {
            let refusal = text.parse::<ReplicationName>().unwrap_err().to_string();
            assert!(!refusal.chars().any(char::is_control), "{refusal}");
        }
    }
}
