//! Checks cron expressions, and translates names in them to numbers.
//!
//! A cluster setting is checked on every node when it is applied, and all versions must agree. Therefore the stored form has only
//! what every implementation of cron accepts, and this is not left to a library.

use std::collections::BTreeSet;

use understudy_types::keyword::spells;

const SHORTHANDS: [(&str, &str); 7] = [
    ("hourly", "0 * * * *"),
    ("daily", "0 0 * * *"),
    ("midnight", "0 0 * * *"),
    ("weekly", "0 0 * * 0"),
    ("monthly", "0 0 1 * *"),
    ("yearly", "0 0 1 1 *"),
    ("annually", "0 0 1 1 *"),
];
const MONTHS: &str = "january february march april may june july august september october november december";
const DAYS: &str = "sunday monday tuesday wednesday thursday friday saturday";

/// The smallest and the largest value of the fields: minute, hour, day of the month, month, day of the week (0 is Sunday).
const FIELDS: [(u8, u8); 5] = [(0, 59), (0, 23), (1, 31), (1, 12), (0, 6)];

/// The stored form of a schedule: five fields of numbers. A text that has this form already stays as it is, because nodes
/// of all versions must store the same text.
pub(super) fn parse_schedule(text: &str) -> Option<String> {
    if is_schedule(text) {
        return Some(text.to_owned());
    }
    let word = text.strip_prefix('@').unwrap_or(text);
    if let Some((_, fields)) = SHORTHANDS.iter().find(|(name, _)| spells(word, name)) {
        return Some((*fields).to_owned());
    }
    let [minute, hour, day, months, weekdays] = text.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let months: Vec<String> = months.split(',').map(|part| numbered(part, MONTHS, 1)).collect();
    let weekdays: Option<Vec<String>> = weekdays.split(',').map(weekday_part).collect();
    Some(format!("{minute} {hour} {day} {} {}", months.join(","), weekdays?.join(","))).filter(|text| is_schedule(text))
}

/// Replaces the names in a value or a range by their numbers. A name may be shortened to three letters.
fn numbered(part: &str, names: &str, first: u8) -> String {
    let (range, step) = part.split_at(part.find('/').unwrap_or(part.len()));
    let number = |word: &str| {
        let word = word.to_ascii_lowercase();
        let found = names.split(' ').zip(first..).find(|(name, _)| word.len() >= 3 && name.starts_with(&word));
        found.map_or(word, |(_, number)| number.to_string())
    };
    range.split('-').map(number).collect::<Vec<_>>().join("-") + step
}

/// Sunday may also be 7, and the end of a range. The stored form has neither, so such a range becomes a list.
fn weekday_part(part: &str) -> Option<String> {
    let part = numbered(part, DAYS, 0);
    let (range, step) = part.split_once('/').unwrap_or((&part, "1"));
    match range.split_once('-') {
        Some((first, last)) if last == "7" || (last == "0" && first != "0") => {
            let first = first.parse::<u8>().ok().filter(|first| *first <= 7)?;
            let step = step.parse::<usize>().ok().filter(|step| *step > 0)?;
            let days: BTreeSet<u8> = (first..=7).step_by(step).map(|day| day % 7).collect();
            Some(days.iter().map(u8::to_string).collect::<Vec<_>>().join(","))
        }
        None if part == "7" => Some("0".to_owned()),
        Some(_) | None => Some(part),
    }
}

/// Whether `text` is a cron expression with five fields of numbers, such as `0 2 * * 1-5`.
fn is_schedule(text: &str) -> bool {
    let fields: Vec<&str> = text.split_whitespace().collect();
    fields.len() == FIELDS.len()
        && fields.iter().zip(FIELDS).all(|(field, bounds)| field.split(',').all(|part| is_part(part, bounds)))
}

/// `*`, `5` or `1-5`, and the first and the last of them also with a step, as in `*/15`.
fn is_part(part: &str, (min, max): (u8, u8)) -> bool {
    let number = |text: &str| {
        let is_short = (1..=2).contains(&text.len()) && text.bytes().all(|digit| digit.is_ascii_digit());
        text.parse().ok().filter(|number| is_short && (min..=max).contains(number))
    };
    let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
    let is_range = range == "*"
        || range.split_once('-').is_some_and(|(first, last)| number(first).is_some() && number(first) <= number(last));
    match step {
        Some(step) => is_range && number(step).is_some_and(|step| step > 0),
        None => is_range || number(range).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_numbers() {
        for (text, stored) in [
            ("@daily", "0 0 * * *"),
            ("Weekly", "0 0 * * 0"),
            ("0 2 * * MON-fri", "0 2 * * 1-5"),
            ("0 2 1 Jan,July-dec/2 *", "0 2 1 1,7-12/2 *"),
            ("0 2 * * 7", "0 2 * * 0"),
            ("0 2 * * tues,sunday", "0 2 * * 2,0"),
            ("0 2 * * fri-sun", "0 2 * * 0,5,6"),
            ("0 2 * * 1-7/2", "0 2 * * 0,1,3,5"),
            ("0  02 * * 0-0", "0  02 * * 0-0"),
        ] {
            assert_eq!(parse_schedule(text).as_deref(), Some(stored), "{text}");
        }
        for text in
            ["@reboot", "0 2 * * mo", "0 2 * mon *", "mon 2 * * *", "0 2 * * fri-mon", "0 2 * * 8", "0 2 * * 1-7/0"]
        {
            assert_eq!(parse_schedule(text), None, "{text}");
        }
    }

    #[test]
    fn five_fields_of_numbers_are_accepted() {
        for text in ["0 2 * * *", "*/15 * * * *", " 0  0 1,15 1-6 0 ", "30 4 1-20/5 * 1-5"] {
            assert!(is_schedule(text), "{text}");
        }
        for text in [
            "",
            "0 2 * *",
            "0 2 * * * *",
            "@daily",
            "60 * * * *",
            "* 24 * * *",
            "* * 0 * *",
            "* * * 13 *",
            "* * * * 7",
            "* * * * MON",
            "5/2 * * * *",
            "*/0 * * * *",
            "5-1 * * * *",
            "1- * * * *",
            "+1 * * * *",
            "001 * * * *",
        ] {
            assert!(!is_schedule(text), "{text}");
        }
    }
}
