//! Keywords and booleans as people type them.

const TRUE: [&str; 8] = ["true", "on", "yes", "1", "t", "y", "enable", "enabled"];
const FALSE: [&str; 8] = ["false", "off", "no", "0", "f", "n", "disable", "disabled"];

/// Whether `text` spells `word`. Letter case and surrounding blanks are ignored, and `-` is the same as `_`.
pub fn spells(text: &str, word: &str) -> bool {
    let folded = |byte: u8| if byte == b'-' { b'_' } else { byte.to_ascii_lowercase() };
    text.trim().bytes().map(folded).eq(word.bytes().map(folded))
}

pub fn parse_bool(text: &str) -> Option<bool> {
    let is_in = |words: [&str; 8]| words.iter().any(|word| spells(text, word));
    is_in(TRUE).then_some(true).or_else(|| is_in(FALSE).then_some(false))
}

/// The choice whose word `text` spells. As in PostgreSQL, every boolean stands for the word `on` or `off`.
pub fn choose<T: Copy>(text: &str, choices: &[T], word: impl Fn(T) -> &'static str) -> Option<T> {
    let find = |text: &str| choices.iter().copied().find(|choice| spells(text, word(*choice)));
    find(text).or_else(|| find(if parse_bool(text)? { "on" } else { "off" }))
}

/// The rest of `text` if it begins with `prefix` in any letter case.
pub fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_have_many_spellings() {
        for (yes, no) in [("true", "false"), ("ON", "Off"), (" yes", "no\r"), ("1", "0"), ("t", "F"), ("Y", "n")] {
            assert_eq!((parse_bool(yes), parse_bool(no)), (Some(true), Some(false)), "{yes}, {no}");
        }
        for text in ["", "2", "o", "maybe", "truely"] {
            assert_eq!(parse_bool(text), None, "{text}");
        }
    }

    #[test]
    fn a_boolean_chooses_only_on_or_off() {
        let choose = |text| choose(text, &["on", "remote_write"], |word| word);
        assert_eq!((choose(" Remote-Write"), choose("TRUE")), (Some("remote_write"), Some("on")));
        assert_eq!((choose("false"), choose("remote")), (None, None));
    }
}
