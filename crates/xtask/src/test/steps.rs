//! Runs the steps before the tests, and reports the time of each.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;

#[derive(Default)]
pub struct Steps(Vec<(&'static str, Duration)>);

impl Steps {
    pub fn run<T>(&mut self, name: &'static str, step: impl FnOnce() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        let result = step()?;
        self.0.push((name, began.elapsed()));
        Ok(result)
    }
}

impl fmt::Display for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, time) in &self.0 {
            let seconds = time.as_secs();
            writeln!(f, "xtask: {:>3} min {:>2} s  {name}", seconds / 60, seconds % 60)?;
        }
        Ok(())
    }
}

/// Waits for both, also if one fails.
pub fn side_by_side(elsewhere: impl FnOnce() -> Result<()> + Send, here: impl FnOnce() -> Result<()>) -> Result<()> {
    std::thread::scope(|scope| {
        let other = scope.spawn(elsewhere);
        let result = here();
        other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
    })
}
