//! Captures the log of the current thread.

use std::cell::RefCell;
use std::sync::LazyLock;

use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Metadata, Subscriber, field::Field, span};

thread_local! {
    /// Names and values of the fields of all events.
    static FIELDS: RefCell<Vec<(&'static str, String)>> = RefCell::default();
}

/// Starts an empty log, which records until the result is dropped.
pub fn capture() -> DefaultGuard {
    // With a single dispatcher, `tracing` lets threads without one disable an event globally.
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Log));
    LazyLock::force(&SECOND);
    FIELDS.take();
    tracing::subscriber::set_default(Log)
}

/// The values that were logged in fields of this name.
pub fn values(field: &str) -> Vec<String> {
    let of_field = |(name, value): &(&str, String)| (*name == field).then(|| value.clone());
    FIELDS.with_borrow(|all| all.iter().filter_map(of_field).collect())
}

/// How often `event` was logged.
pub fn logged(event: &str) -> usize {
    values("event").iter().filter(|name| name.trim_matches('"') == event).count()
}

struct Log;

impl Subscriber for Log {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            FIELDS.with_borrow_mut(|all| all.push((field.name(), format!("{value:?}"))));
        });
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
