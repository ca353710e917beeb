//! Suggests a known name for a misspelt one.

/// Longer words are not compared, because this would take too long.
const CHARS_MAX: usize = 64;

/// The name in `known` that is most similar to `word`, if at most a third of its letters differ. Case is ignored, and
/// `-` is the same as `_`.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let folded = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    let word = folded(word);
    if word.chars().count() > CHARS_MAX {
        return None;
    }

    // This distance counts two swapped letters as one error.
    let measured = known.into_iter().map(|name| (strsim::osa_distance(&word, &folded(name)), name));
    let near = measured.filter(|(distance, name)| *distance <= (name.chars().count() / 3).max(1));
    near.min_by_key(|(distance, _)| *distance).map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 4] = ["sync_mode", "primary_timeout", "wal_keep_size", "listen"];

    #[test]
    fn a_misspelt_name_has_a_suggestion() {
        for (word, expected) in [
            ("sync_mod", "sync_mode"),
            ("Sync-Mode", "sync_mode"),
            ("primary_timout", "primary_timeout"),
            ("listne", "listen"),
            ("lisetn", "listen"),
        ] {
            assert_eq!(nearest(word, KNOWN), Some(expected), "{word}");
        }
    }

    #[test]
    fn an_unknown_word_has_no_suggestion() {
        for word in ["", "frobnicate", "x", &"sync_mode".repeat(100_000)] {
            assert_eq!(nearest(word, KNOWN), None);
        }
    }
}
