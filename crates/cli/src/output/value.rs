//! Shows stored values. On a terminal, a JSON object or array appears as JSON. A pipe gets one form for all values, which a
//! script can decode.

use std::io::{IsTerminal, stdout};
use std::sync::LazyLock;

use serde::de::IgnoredAny;
use understudy_api::convert::escape;
use understudy_types::text::one_line;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| stdout().is_terminal());

/// For a value that has a cell or a line of its own.
pub fn value_text(value: &[u8], chars_max: usize) -> String {
    json_for_terminal(value, chars_max).unwrap_or_else(|| escape(value, chars_max))
}

/// For a value among other words. The brackets of JSON replace the quotes.
pub fn quoted_value(value: &[u8], chars_max: usize) -> String {
    json_for_terminal(value, chars_max).unwrap_or_else(|| format!("\"{}\"", escape(value, chars_max)))
}

fn json_for_terminal(value: &[u8], chars_max: usize) -> Option<String> {
    if *IS_TERMINAL { json_on_one_line(value, chars_max) } else { None }
}

fn json_on_one_line(value: &[u8], chars_max: usize) -> Option<String> {
    let text = std::str::from_utf8(value.trim_ascii()).ok().filter(|text| text.starts_with(['{', '[']))?;
    serde_json::from_str::<IgnoredAny>(text).ok()?;

    // A string of JSON has no line end, so this removes only indentation.
    let mut characters = text.lines().flat_map(|line| line.trim_ascii().chars());
    let mut shown: String = characters.by_ref().take(chars_max).collect();
    if characters.next().is_some() {
        shown.push('…');
    }
    Some(one_line(&shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_own_escapes_and_gets_no_others() {
        for (value, shown) in [
            (r#"{"a": "x\"y"}"#, Some(r#"{"a": "x\"y"}"#)),
            ("[\r\n  1.50,\n\t\"é\"\n]\n", Some(r#"[1.50,"é"]"#)),
            (r#"["0123456789abcdef"]"#, Some(r#"["0123456789abcd…"#)),
            ("[\"\u{9b}\"]", Some(r#"["\u009b"]"#)),
            ("[\"\x1b\"]", None),
            (r#"{"a""#, None),
            ("17", None),
        ] {
            assert_eq!(json_on_one_line(value.as_bytes(), 16).as_deref(), shown);
        }
    }
}
