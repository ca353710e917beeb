//! The tables of `cargo xtask growth`.

use std::fmt;

use super::bounds::{BOUNDED, Bound, bounded, verdict};
use super::cost::{COLUMNS, cells, note_if_invalid};
use super::{count, head, ratio, row};
use crate::compare::rows::{CLIENTS, System};
use crate::growth::{Growth, Large, Series, Ycsb};
use crate::meter::Measurement;

/// A cost may grow this much more than its quantity, because the speed of a virtual machine varies by a third.
const NOISE: f64 = 4.0 / 3.0;
const LARGE_MEMORY_MIB_MAX: u32 = 1_024;

/// The factors by which the quantity, the servers' CPU time for a call and the primary's memory have grown, and whether
/// neither cost has grown faster than the quantity.
fn growth((from, before): &(u32, Measurement), (to, after): &(u32, Measurement)) -> Option<[String; 4]> {
    let (before, after) = before.cost.as_ref().zip(after.cost.as_ref())?;
    let quantity = f64::from(*to) / f64::from(*from);
    let cpu = after.servers_us() / before.servers_us();
    let memory = after.primary_memory_bytes as f64 / before.primary_memory_bytes as f64;
    let [first, second, third] = [quantity, cpu, memory].map(|factor| format!("{factor:.2}"));
    Some([first, second, third, verdict(cpu.max(memory) <= quantity * NOISE)])
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { load, quantity, steps } = self;
        let factors = ["step, times", "CPU, times", "memory, times", "holds"];
        head(f, &format!("{load}, by {quantity}"), &[&[*quantity], &COLUMNS[..], &factors[..]].concat())?;
        for (index, step) in steps.iter().enumerate() {
            let grown = index.checked_sub(1).and_then(|before| growth(&steps[before], step)).unwrap_or_default();
            row(f, &[vec![count(step.0.into())], cells(&step.1), grown.to_vec()].concat())?;
        }
        steps.iter().try_for_each(|(step, measured)| note_if_invalid(f, &format!("{quantity}: {step}"), measured))
    }
}

impl fmt::Display for Ycsb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = format!("YCSB: {} keys, three nodes, {CLIENTS} clients", count(self.keys as f64));
        head(f, &title, &[&["workload", "system"], &COLUMNS[..], &["rate / PostgreSQL"]].concat())?;
        let mut sorted: Vec<_> = self.workloads.iter().collect();
        sorted.sort_by_key(|(name, system, _)| (*name, *system));
        for (name, system, measured) in &sorted {
            let peer = sorted.iter().find(|(same, other, _)| same == name && other != system);
            let peer = peer.filter(|_| *system == System::Understudy).map(|(.., peer)| peer.figures.per_second);
            let what = vec![(*name).to_owned(), system.to_string()];
            row(f, &[what, cells(measured), vec![ratio(measured.figures.per_second, peer)]].concat())?;
        }
        sorted
            .iter()
            .try_for_each(|(name, system, measured)| note_if_invalid(f, &format!("{system}: {name}"), measured))
    }
}

impl fmt::Display for Large {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, value_bytes) = (count(self.keys as f64), count(self.value_bytes as f64));
        let title = format!("One node with {keys} values of {value_bytes} bytes, through etcd's API");
        head(f, &title, &[&["measurement"], &COLUMNS[..]].concat())?;
        let loads = [("linearizable ranges", &self.ranges), ("puts", &self.puts)];
        for (what, measured) in loads {
            row(f, &[vec![format!("{what}, {CLIENTS} clients")], cells(measured)].concat())?;
        }
        loads.iter().try_for_each(|(what, measured)| note_if_invalid(f, what, measured))?;
        writeln!(f, "\nA paged list of all keys with their values takes {:.1} s.", self.list.figures.p50_us / 1e6)?;
        head(f, "Memory of that node", &BOUNDED)?;
        let peak_mib = self.memory_bytes as f64 / f64::from(1 << 20);
        bounded(f, "the peak since its start, MiB".to_owned(), peak_mib, Bound::AtMost(LARGE_MEMORY_MIB_MAX))
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.series.iter().try_for_each(|series| write!(f, "{series}"))?;
        if !self.series.is_empty() {
            writeln!(
                f,
                "\nThe times in µs are CPU time for each call. The factors compare a row with the one before. A row holds if \
                 neither the CPU time of all servers nor the primary's memory grows by a third more than the step."
            )?;
        }
        self.ycsb.iter().try_for_each(|ycsb| write!(f, "{ycsb}"))?;
        self.large.iter().try_for_each(|large| write!(f, "{large}"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::meter::Cost;

    #[test]
    fn a_cost_that_grows_faster_than_its_quantity_does_not_hold() {
        let step = |quantity, standby_us, primary_memory_bytes| {
            let cost =
                Cost { primary_us: 10.0, standbys_us: vec![standby_us], primary_memory_bytes, ..Cost::default() };
            (quantity, Measurement { cost: Some(cost), ..Measurement::once(Duration::from_secs(1)) })
        };
        let steps = vec![step(1, 0.0, 100), step(2, 15.0, 100), step(4, 65.0, 100), step(8, 65.0, 300)];
        let text = Series { load: "Commits".to_owned(), quantity: "nodes", steps }.to_string();
        for end in ["2.00 | 2.50 | 1.00 | yes |", "2.00 | 3.00 | 1.00 | NO |", "2.00 | 1.00 | 3.00 | NO |"] {
            assert!(text.contains(end), "{end}:\n{text}");
        }
    }
}
