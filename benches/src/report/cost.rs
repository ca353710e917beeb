//! The columns that show a [`Measurement`] with its cost.

use std::fmt;

use super::{count, mib, ms};
use crate::meter::Measurement;

pub const COLUMNS: [&str; 7] =
    ["per second", "p50, ms", "p99, ms", "primary, µs", "each standby, µs", "generator, µs", "primary, MiB"];

pub fn cells(Measurement { figures, cost, .. }: &Measurement) -> Vec<String> {
    let us = |us: f64| if us < 1_000.0 { format!("{us:.1}") } else { count(us) };
    let costs = cost.as_ref().map(|cost| {
        let standbys = cost.standbys_us.len() as f64;
        let standby = if standbys > 0.0 { us(cost.standbys_us.iter().sum::<f64>() / standbys) } else { String::new() };
        [us(cost.primary_us), standby, us(cost.generator_us), mib(cost.primary_memory_bytes)]
    });
    [&[count(figures.per_second), ms(figures.p50_us), ms(figures.p99_us)][..], &costs.unwrap_or_default()].concat()
}

pub fn note_if_invalid(f: &mut fmt::Formatter<'_>, what: &str, measurement: &Measurement) -> fmt::Result {
    if measurement.had_failover {
        writeln!(f, "\nNot valid: {what}: the primary has changed meanwhile.")?;
    }
    match measurement.figures.failed {
        0 => Ok(()),
        failed => writeln!(f, "\nNot valid: {what}: {failed} calls have failed."),
    }
}
