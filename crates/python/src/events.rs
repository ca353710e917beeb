//! Keeps the events of the Rust client until a Python thread passes them to `logging`.

use std::cell::OnceCell;
use std::fmt::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Further events are dropped. Those for debugging may take only half of the queue.
const EVENTS_MAX: usize = 512;

thread_local! {
    static OF_THREAD: OnceCell<Arc<Events>> = const { OnceCell::new() };
}

/// A level of `logging`, and a text.
pub(crate) type LogRecord = (u8, String);

#[derive(Default)]
pub(crate) struct Events(Mutex<Vec<LogRecord>>);

impl Events {
    /// Takes the events of the calling thread from now on.
    pub(crate) fn collect(self: &Arc<Self>) {
        OF_THREAD.with(|events| drop(events.set(Arc::clone(self))));
    }

    fn push(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let limit = if level == Level::DEBUG { EVENTS_MAX / 2 } else { EVENTS_MAX };
        if self.0.lock().len() >= limit {
            return;
        }

        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let written = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
            written.ok();
        });
        let level = match level {
            Level::ERROR => 40,
            Level::WARN => 30,
            Level::INFO => 20,
            _ => 10,
        };
        self.0.lock().push((level, text));
    }

    pub(crate) fn take(&self) -> Option<Vec<LogRecord>> {
        Some(std::mem::take(&mut *self.0.lock())).filter(|events| !events.is_empty())
    }
}

pub(crate) fn install() {
    tracing::subscriber::set_global_default(Collector).ok();
}

/// Has no spans.
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("understudy")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        OF_THREAD.try_with(|events| events.get().map(|events| events.push(event))).ok();
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
