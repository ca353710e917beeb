//! Long runs with random faults.

mod everything;
mod soak;
