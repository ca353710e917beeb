//! Parses and prints sizes and durations.
//!
//! The parsers accept the spellings of PostgreSQL, Go and Kubernetes. A printed value uses the largest unit that divides it,
//! and every released version parses it to the same number again. Durations other than zero need a unit; a size without a
//! unit is a number of bytes.

/// The printed units of time, in milliseconds.
const TIME: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1)];

/// The printed units of size, in bytes.
const SIZE: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

const MS_NS: u128 = 1_000_000;
const SECOND_NS: u128 = 1_000 * MS_NS;
/// Further digits are ignored, so that no product overflows.
const FRACTION_DIGITS_MAX: usize = 18;

fn unit_ns(unit: &str) -> Option<u128> {
    // Elsewhere `M` means months. `backup expire --older-than 6M` must not remove everything but the last six minutes.
    if unit == "M" {
        return None;
    }
    Some(match unit.to_ascii_lowercase().as_str() {
        "ns" => 1,
        "us" | "\u{b5}s" | "\u{3bc}s" | "microsecond" | "microseconds" => 1_000,
        "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => MS_NS,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600 * SECOND_NS,
        "d" | "day" | "days" => 86_400 * SECOND_NS,
        "w" | "week" | "weeks" => 7 * 86_400 * SECOND_NS,
        _ => return None,
    })
}

/// Every unit is a power of 1024, as in PostgreSQL.
fn unit_bytes(unit: &str) -> Option<u128> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => 1 << 20,
        "g" | "gb" | "gi" | "gib" => 1 << 30,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    })
}

/// Splits `text` after the characters at its beginning that pass `test`, and drops the blanks that follow them.
fn take(text: &str, test: fn(char) -> bool) -> (&str, &str) {
    let (taken, rest) = text.split_at(text.find(|character| !test(character)).unwrap_or(text.len()));
    (taken, rest.trim_start())
}

fn is_of_number(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

/// Multiplies a decimal number such as `1.5` by `factor`, and rounds up: zero often switches something off.
fn scale(number: &str, factor: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if !number.chars().all(is_of_number) || fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
        return None;
    }
    let value = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok().map(u128::from) };
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let divisor = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    Some(value(whole)? * factor + (value(fraction)? * factor).div_ceil(divisor))
}

/// Parses `01:30:00`, as PostgreSQL prints an interval.
fn clock_ns(text: &str) -> Option<u128> {
    let [hours, minutes, seconds] = text.splitn(4, ':').collect::<Vec<_>>()[..] else { return None };
    Some(scale(hours, 3_600 * SECOND_NS)? + scale(minutes, 60 * SECOND_NS)? + scale(seconds, SECOND_NS)?)
}

fn print(number: u64, units: &[(&str, u64)]) -> String {
    let unit = units.iter().find(|(_, factor)| number != 0 && number.is_multiple_of(*factor));
    unit.map_or_else(|| number.to_string(), |(name, factor)| format!("{}{name}", number / factor))
}

/// Parses a duration such as `1.5s`, `1h30m` or `5 minutes`, in milliseconds.
pub fn parse_ms(text: &str) -> Option<u64> {
    let mut rest = text.trim();
    if scale(rest, 1) == Some(0) {
        return Some(0);
    }
    let mut total_ns = 0_u128;
    loop {
        let (number, after_number) = take(rest, is_of_number);
        let (unit, after_unit) = take(after_number, char::is_alphabetic);
        let (part_ns, after) =
            if unit.is_empty() { (clock_ns(rest)?, "") } else { (scale(number, unit_ns(unit)?)?, after_unit) };
        total_ns = total_ns.checked_add(part_ns)?;
        if after.is_empty() {
            return total_ns.div_ceil(MS_NS).try_into().ok();
        }
        rest = after;
    }
}

/// Prints a duration, for example `5min`.
pub fn format_ms(ms: u64) -> String {
    print(ms, &TIME)
}

/// Parses a size such as `1GB`, `1Gi` or `1.5GiB`, in bytes.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = take(text.trim(), is_of_number);
    // Bytes have no fractions, so the point in `1.024` probably separates thousands.
    let factor = unit_bytes(unit).filter(|factor| *factor > 1 || !number.contains('.'))?;
    scale(number, factor)?.try_into().ok()
}

/// Prints a size, for example `16MiB`.
pub fn format_bytes(bytes: u64) -> String {
    print(bytes, &SIZE)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_and_durations_are_parsed_and_printed() {
        for (text, ms) in [("500ms", 500), ("1s", 1_000), ("5min", 300_000), ("1h", 3_600_000), ("2d", 172_800_000)] {
            assert_eq!((parse_ms(text), format_ms(ms).as_str()), (Some(ms), text));
        }
        for (text, bytes) in [("16MiB", 16 << 20), ("1GiB", 1 << 30), ("3KiB", 3 << 10), ("17B", 17)] {
            assert_eq!((parse_bytes(text), format_bytes(bytes).as_str()), (Some(bytes), text));
        }
        assert_eq!((parse_ms("0"), format_ms(0).as_str()), (Some(0), "0"));
        assert_eq!((parse_ms(" 1500 ms "), format_ms(1_500).as_str()), (Some(1_500), "1500ms"));
        assert_eq!(parse_bytes("16777216"), Some(16 << 20));
    }

    #[test]
    fn the_spellings_of_other_systems_are_accepted() {
        for (texts, printed) in [
            (&["5m", "5 minutes", "5MIN", "300 Sec", "00:05:00", "5m0s"][..], "5min"),
            (&["1.5s", "1s500ms", "1500000us", "1.500 seconds"], "1500ms"),
            (&["1h30m", "1.5h", "1 hour 30 mins"], "90min"),
            (&["1w", "7 days", "6 days 24:00:00"], "7d"),
            (&[".1s", "0.1s"], "100ms"),
            (&["1ns", "0.4ms", "100\u{b5}s"], "1ms"),
            (&["0s", "0.0", "00"], "0"),
        ] {
            for text in texts {
                assert_eq!(parse_ms(text).map(format_ms).as_deref(), Some(printed), "{text}");
            }
        }
        for (texts, printed) in [
            (&["1GB", "1Gi", "1g", "1 gb", "1024MB", "1048576kB", "1073741824 bytes"][..], "1GiB"),
            (&["1.5GiB", "1.50 G"], "1536MiB"),
            (&["0.1kB"], "103B"),
        ] {
            for text in texts {
                assert_eq!(parse_bytes(text).map(format_bytes).as_deref(), Some(printed), "{text}");
            }
        }
    }

    #[test]
    fn invalid_and_ambiguous_texts_are_rejected() {
        let too_long = ["99999999999999999999s", "18446744073709551615d"];
        let ambiguous = ["5", "0.5", "1h30", "1:30", "6M", "1 month", "1,5s"];
        for text in ["", "s", ".s", "-1s", "1.2.3s", "1 s s", "1:+2:3"].into_iter().chain(too_long).chain(ambiguous) {
            assert_eq!(parse_ms(text), None, "{text}");
        }
        for text in ["", "MiB", "1.024", "1,5GB", "1GB 1MB", "-1", "99999999999999999999GiB", "18446744073709551615KiB"]
        {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn printed_values_parse_to_the_same_number(number: u64) {
            prop_assert_eq!(parse_ms(&format_ms(number)), Some(number));
            prop_assert_eq!(parse_bytes(&format_bytes(number)), Some(number));
        }

        #[test]
        fn any_text_is_rejected_or_round_trips(text in ".*|([0-9.:]{0,24} ?[dhmsGiB]{0,2}){1,3}") {
            let (ms, bytes) = (parse_ms(&text), parse_bytes(&text));
            prop_assert!(ms.is_none_or(|ms| parse_ms(&format_ms(ms)) == Some(ms)));
            prop_assert!(bytes.is_none_or(|bytes| parse_bytes(&format_bytes(bytes)) == Some(bytes)));
        }
    }
}
