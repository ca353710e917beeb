//! Times as psql, `date`, logs and backup ids print them.
//!
//! A time without a zone is refused. The operator, the servers and the logs are often in different zones, and a restore to
//! the wrong hour would go unnoticed.

use chrono::{DateTime, Datelike, FixedOffset, Local, NaiveDateTime, Offset, TimeDelta, TimeZone, Utc, Weekday};
use understudy_server::settings::parse_ms;
use understudy_types::keyword::spells;

/// What remains of a time without its weekday and zone. `CLOCK` stands for each of [`CLOCKS`].
const LAYOUTS: [&str; 7] = [
    "%Y-%m-%d CLOCK",
    "%Y-%m-%dTCLOCK",
    "%Y%m%dT%H%M%S",
    "%B %d CLOCK %Y",
    "%B %d %Y CLOCK",
    "%d %B CLOCK %Y",
    "%d %B %Y CLOCK",
];
const CLOCKS: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S %p", "%I:%M %p"];

/// The names that have one usual meaning, by their offset.
const ZONES: [(&str, &[&str]); 22] = [
    ("+00:00", &["Z", "UT", "UTC", "GMT", "WET"]),
    ("+01:00", &["CET", "WEST", "BST", "WAT"]),
    ("+02:00", &["CEST", "EET", "SAST", "CAT"]),
    ("+03:00", &["EEST", "MSK", "EAT", "IDT"]),
    ("+05:00", &["PKT"]),
    ("+07:00", &["WIB"]),
    ("+08:00", &["HKT", "SGT", "AWST"]),
    ("+09:00", &["JST", "KST"]),
    ("+09:30", &["ACST"]),
    ("+10:00", &["AEST"]),
    ("+10:30", &["ACDT"]),
    ("+11:00", &["AEDT"]),
    ("+12:00", &["NZST"]),
    ("+13:00", &["NZDT"]),
    ("-03:00", &["ADT"]),
    ("-04:00", &["EDT", "AST"]),
    ("-05:00", &["EST", "CDT"]),
    ("-06:00", &["MDT"]),
    ("-07:00", &["MST", "PDT"]),
    ("-08:00", &["PST", "AKDT"]),
    ("-09:00", &["AKST"]),
    ("-10:00", &["HST"]),
];

/// Meanings that a name has only on a machine with that offset. `CST` is used in America, Cuba and China, and `IST` in
/// Ireland, Israel and India.
const LOCAL_ZONES: [(&str, &[&str]); 7] = [
    ("-06:00", &["CST"]),
    ("-05:00", &["CST"]),
    ("-04:00", &["CDT"]),
    ("+01:00", &["IST"]),
    ("+02:00", &["IST"]),
    ("+05:30", &["IST"]),
    ("+08:00", &["CST", "PST"]),
];

pub fn parse_time(text: &str) -> Result<DateTime<Utc>, String> {
    parse(text.trim(), &Local::now()).map_err(|why| {
        format!(
            "this is not a time with a time zone: {why}; give for example 2026-12-17T07:15:00Z or \"10 minutes ago\""
        )
    })
}

/// In microseconds since 1970.
pub fn parse_time_us(text: &str) -> Result<i64, String> {
    parse_time(text).map(|time| time.timestamp_micros())
}

/// `now` is in the zone of this machine.
fn parse<Here: TimeZone>(text: &str, now: &DateTime<Here>) -> Result<DateTime<Utc>, &'static str> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Ok(time.to_utc());
    }
    let time = match text.strip_prefix('@') {
        Some(seconds) => unix(seconds).ok_or("after @ come the seconds since 1970")?,
        None => relative(text, now.to_utc()).map_or_else(|| absolute(text, &now.timezone()), Ok)?,
    };
    // This catches years with two digits, and milliseconds after @.
    if (1970..=9999).contains(&time.year()) { Ok(time) } else { Err("its year is not between 1970 and 9999") }
}

fn unix(seconds: &str) -> Option<DateTime<Utc>> {
    DateTime::parse_from_str(seconds, "%s%.f").ok().map(|time| time.to_utc())
}

fn relative(text: &str, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
    let delta = |text: &str| TimeDelta::try_milliseconds(parse_ms(text)?.try_into().ok()?);
    match (text.split_once(' '), text.rsplit_once(' ')) {
        (Some((first, duration)), _) if spells(first, "in") => now.checked_add_signed(delta(duration)?),
        (_, Some((duration, last))) if spells(last, "ago") => now.checked_sub_signed(delta(duration)?),
        _ => spells(text, "now").then_some(now),
    }
}

fn absolute(text: &str, here: &impl TimeZone) -> Result<DateTime<Utc>, &'static str> {
    let text = text.to_ascii_uppercase();
    let (mut weekday, mut zones, mut rest) = (None, Vec::new(), Vec::new());
    for word in text.split_whitespace().map(|word| word.trim_end_matches(',')) {
        let (before, zone) = split_zone(word);
        match word.parse::<Weekday>() {
            Ok(day) => weekday = Some(day),
            Err(_) => rest.extend(Some(before).filter(|before| !before.is_empty())),
        }
        zones.extend(Some(zone).filter(|zone| !zone.is_empty()));
    }
    // `date -Ins` has a decimal comma.
    let rest = rest.join(" ").replace(',', ".");
    let mut formats = LAYOUTS.iter().flat_map(|layout| CLOCKS.map(|clock| layout.replace("CLOCK", clock)));
    let time = formats.find_map(|format| NaiveDateTime::parse_from_str(&rest, &format).ok());
    let time = time.ok_or("expected a date, a time of day and a known zone")?;
    if weekday.is_some_and(|day| day != time.weekday()) {
        return Err("the weekday does not fit the date");
    }
    let offset = match zones[..] {
        [] => return Err("add Z for UTC, or an offset such as +02:00"),
        [name] if !name.starts_with(['+', '-']) => named_offset(name, time, here)?,
        // Go prints an offset and then a name.
        [offset] | [offset, _] => numeric_offset(offset).ok_or("expected an offset such as +02:00")?,
        _ => return Err("it has several zones"),
    };
    time.checked_sub_offset(offset).map(|time| time.and_utc()).ok_or("its year is not between 1970 and 9999")
}

/// Splits a word into what comes before a zone, and the zone. Either may be empty.
fn split_zone(word: &str) -> (&str, &str) {
    if word.starts_with(['+', '-']) || ZONES.iter().chain(&LOCAL_ZONES).any(|(_, names)| names.contains(&word)) {
        return ("", word);
    }
    // The dashes of a date come before the time of day.
    let clock = word.find([':', 'T']).filter(|_| word.starts_with(|first: char| first.is_ascii_digit()));
    let clock = clock.unwrap_or(word.len());
    word.split_at(word[clock..].find(['+', '-', 'Z']).map_or(word.len(), |at| clock + at))
}

/// Parses `+02`, `+0200` or `+02:00`.
fn numeric_offset(text: &str) -> Option<FixedOffset> {
    DateTime::parse_from_str(&format!("0 {text}"), "%s %#z").ok().map(|time| *time.offset())
}

fn named_offset(name: &str, time: NaiveDateTime, here: &impl TimeZone) -> Result<FixedOffset, &'static str> {
    let meanings = |zones: &[(&str, &[&str])]| -> Vec<FixedOffset> {
        zones
            .iter()
            .filter(|(_, names)| names.contains(&name))
            .filter_map(|(offset, _)| numeric_offset(offset))
            .collect()
    };
    let is_here = |offset: &FixedOffset| {
        time.checked_sub_offset(*offset).is_some_and(|utc| here.offset_from_utc_datetime(&utc).fix() == *offset)
    };
    let offset = meanings(&LOCAL_ZONES).into_iter().find(is_here).or_else(|| meanings(&ZONES).pop());
    offset.ok_or("several zones have this name, so it needs an offset such as +08:00")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use understudy_backup::restore::time_text;

    use super::*;

    /// Parses on a machine with the given offset, at 07:25 UTC.
    fn parsed(text: &str, here: &str) -> Result<String, &'static str> {
        let now = DateTime::parse_from_rfc3339("2030-01-03T07:25:00Z").expect("a time");
        let now = now.with_timezone(&numeric_offset(here).expect("an offset"));
        parse(text, &now).map(|time| time_text(time.timestamp_micros()))
    }

    #[test]
    fn times_are_accepted_as_tools_print_them() {
        for text in [
            "2030-01-03T09:15:00+02:00",
            "2030-01-03 07:15:00+00",
            "2030-01-03 12:45:00+05:30",
            "2030-01-03 02:15-05",
            "2030-01-03 07:15:00.000 UTC",
            "2030-01-03 08:15:00 +0100 CET",
            "2030-01-03t07:15z",
            "2030-01-03T07:15:00,000000000+00:00",
            "Thu 2030-01-03 08:15:00 CET",
            "Thu Jan  3 07:15:00 UTC 2030",
            "Wed Jan  2 11:15:00 PM PST 2030",
            "Thu Jan  3 11:15:00 +04 2030",
            "Thu 03 Jan 2030 07:15:00 AM UTC",
            "Thu  3 Jan 07:15:00 GMT 2030",
            "Thu, 03 Jan 2030 02:15:00 -0500",
            "January 3, 2030 7:15 am utc",
            "20300103T071500Z",
            "@1893654900",
            "10 minutes ago",
            "9min 60s AGO",
        ] {
            assert_eq!(parsed(text, "+09").as_deref(), Ok("2030-01-03T07:15:00.000000Z"), "{text}");
        }
        for text in ["2030-01-03T07:15:00.123456Z", "2030-01-03 07:15:00.123456+00", "@1893654900.123456"] {
            assert_eq!(parsed(text, "+09").as_deref(), Ok("2030-01-03T07:15:00.123456Z"), "{text}");
        }
        assert_eq!(parsed("in 1h", "+09").as_deref(), Ok("2030-01-03T08:25:00.000000Z"));
    }

    #[test]
    fn a_name_of_several_zones_is_the_local_one() {
        let hour = |zone: &str, here| {
            parsed(&format!("Thu Jan 3 12:00:00 {zone} 2030"), here).map(|time| time[11..16].to_owned())
        };
        assert_eq!(hour("CST", "+08").as_deref(), Ok("04:00"));
        assert_eq!(hour("CST", "-06").as_deref(), Ok("18:00"));
        assert_eq!(hour("PST", "+08").as_deref(), Ok("04:00"));
        assert!(hour("IST", "+00").is_err_and(|why| why.contains("several zones")));
    }

    #[test]
    fn a_time_that_is_incomplete_or_contradicts_itself_is_refused() {
        for (text, hint) in [
            ("2030-01-03 07:15:00", "add Z"),
            ("2030-01-03T07:15:00", "add Z"),
            ("Thu Jan 3 07:15:00 2030", "add Z"),
            ("2030-01-03", "time of day"),
            ("yesterday", "time of day"),
            ("6M ago", "time of day"),
            ("01/03/2030 07:15 UTC", "a date"),
            ("2030-01-03 07:15 XYZ", "known zone"),
            ("2030-01-03 07:15 UTC+2", "known zone"),
            ("2030-01-03 07:15 UTC +02", "offset"),
            ("Fri Jan 3 07:15:00 UTC 2030", "weekday"),
            ("30-01-03 07:15 UTC", "year"),
            ("@1893654900000", "year"),
        ] {
            let outcome = parsed(text, "+00");
            assert!(outcome.as_ref().is_err_and(|why| why.contains(hint)), "{text}: {outcome:?}");
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in ".*|@?-?[0-9]{1,20}( w ago)?|[-+0-9:TZé ]{0,30}") {
            parse_time(&text).ok();
        }
    }
}
