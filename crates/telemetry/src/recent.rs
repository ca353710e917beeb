//! Keeps the latest lines of the log in memory, field by field, for `understudy debug bundle`.

use std::collections::VecDeque;
use std::fmt::Debug;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use understudy_member::audit;
use understudy_types::text::cut;
use understudy_types::unix_ms;

/// About a thousand lines.
const RING_BYTES_MAX: usize = 256 << 10;
const FIELD_CHARS_MAX: usize = 1_000;

/// Warnings, ordinary lines and frequent lines have a ring each, so that a flood does not displace the lines about its cause.
static RINGS: Mutex<[Ring; 3]> = Mutex::new([const { Ring { lines: VecDeque::new(), bytes: 0 } }; 3]);

#[derive(Clone)]
pub struct LogLine {
    pub unix_ms: i64,
    pub level: Level,
    pub target: &'static str,
    pub fields: Vec<LogField>,
}

#[derive(Clone)]
pub struct LogField {
    pub name: &'static str,
    pub text: String,
    /// The field has the type of an integer or of `bool`.
    pub is_number: bool,
}

impl LogLine {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.fields.iter().map(|field| size_of::<LogField>() + field.text.len()).sum::<usize>()
    }

    fn ring(&self) -> usize {
        let is_of_clients = [audit::TARGET, "understudy_database::activity"].contains(&self.target);
        if is_of_clients || self.level > Level::INFO { 2 } else { usize::from(self.level == Level::INFO) }
    }

    fn add(&mut self, field: &Field, text: &str, is_number: bool) {
        self.fields.push(LogField { name: field.name(), text: cut(text, FIELD_CHARS_MAX), is_number });
    }
}

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, &format!("{value:?}"), false);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value, false);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value.to_string(), true);
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.add(field, &value.to_string(), true);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, &value.to_string(), true);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, &value.to_string(), true);
    }
}

struct Ring {
    lines: VecDeque<LogLine>,
    bytes: usize,
}

impl Ring {
    fn push(&mut self, line: LogLine) {
        self.bytes += line.bytes();
        self.lines.push_back(line);
        while self.bytes > RING_BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

/// The oldest line comes first. The fields may contain keys and secrets.
pub fn lines() -> Vec<LogLine> {
    let mut lines: Vec<LogLine> = RINGS.lock().iter().flat_map(|ring| &ring.lines).cloned().collect();
    lines.sort_by_key(|line| line.unix_ms);
    lines
}

pub(crate) struct RecentLayer;

impl<S: Subscriber> Layer<S> for RecentLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut line =
            LogLine { unix_ms: unix_ms(), level: *metadata.level(), target: metadata.target(), fields: Vec::new() };
        event.record(&mut line);

        let ring = line.ring();
        RINGS.lock()[ring].push(line);
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn a_flood_is_bounded_and_displaces_no_warning() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(RecentLayer), || {
            tracing::warn!("the cause");
            (0..10_000).for_each(|number| tracing::info!(number, "an effect"));
        });

        let lines = lines();
        assert!(lines.len() < 2_000);
        assert_eq!(lines[0].fields[0].text, "the cause");
        assert_eq!(lines.last().unwrap().fields[1].text, "9999");
    }
}
