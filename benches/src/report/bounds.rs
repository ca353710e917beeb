//! Rows that show a result, its bound, and whether the bound holds.

use std::fmt;

use super::{count, row};
use crate::turns::Comparison;

/// The columns of [`bounded`].
pub const BOUNDED: [&str; 4] = ["measurement", "result", "must be", "holds"];
/// The columns of [`compared`].
pub const COMPARED: [&str; 8] =
    ["measurement", "rate", "compared with", "its rate", "ratio", "in all turns", "must be", "holds"];

#[derive(Clone, Copy)]
pub enum Bound {
    AtLeast(u32),
    AtMost(u32),
}

pub fn verdict(holds: bool) -> String {
    if holds { "yes" } else { "NO" }.to_owned()
}

pub fn bounded(f: &mut fmt::Formatter<'_>, what: String, figure: f64, bound: Bound) -> fmt::Result {
    let (required, holds) = match bound {
        Bound::AtLeast(least) => (format!("at least {}", count(least.into())), figure >= least.into()),
        Bound::AtMost(most) => (format!("at most {}", count(most.into())), figure <= most.into()),
    };
    let shown = if figure < 10.0 { format!("{figure:.2}") } else { count(figure) };
    row(f, &[what, shown, required, verdict(holds)])
}

/// Writes nothing if the comparison was not measured. `required` is the least ratio.
pub fn compared(
    f: &mut fmt::Formatter<'_>,
    what: &str,
    reference: &str,
    comparison: Option<Comparison>,
    required: f64,
) -> fmt::Result {
    let Some(Comparison { reference_per_second, per_second, ratio, ratio_min, ratio_max }) = comparison else {
        return Ok(());
    };
    let rates = [what.to_owned(), count(per_second), reference.to_owned(), count(reference_per_second)];
    let ratios = [format!("{ratio:.2}"), format!("{ratio_min:.2} to {ratio_max:.2}"), required.to_string()];
    row(f, &[&rates[..], &ratios[..], &[verdict(ratio >= required)]].concat())
}

pub fn invalid_after(f: &mut fmt::Formatter<'_>, failovers: u32) -> fmt::Result {
    match failovers {
        0 => Ok(()),
        failovers => writeln!(f, "\nThe results are not valid: {failovers} failovers."),
    }
}
