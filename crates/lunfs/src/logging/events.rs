//! Passes the log to `lunfs ui`, whatever `LUNFS_LOG` says.

use lunfs_api::event::LogEntry;
use lunfs_host::observe::watch::record;
use lunfs_sys::now_ms;
use serde_json::{Map, Value};
use tracing::Subscriber;
use tracing::field::{Field, Visit};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// Characters of a field that are kept.
const TEXT_MAX: usize = 1000;

/// The layer for events of level `info` and above. The I/O path logs none.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    Recorder.with_filter(LevelFilter::INFO)
}

struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, logged: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields(Map::new());
        logged.record(&mut fields);
        let (event, message) = (fields.take("event"), fields.take("message"));
        let level = logged.metadata().level().as_str().to_lowercase();
        let Fields(fields) = fields;
        record(LogEntry { time_ms: now_ms(), level, event, message, fields });
    }
}

struct Fields(Map<String, Value>);

impl Fields {
    fn take(&mut self, name: &str) -> String {
        self.0.remove(name).as_ref().and_then(Value::as_str).unwrap_or_default().to_owned()
    }
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().into(), value.chars().take(TEXT_MAX).collect::<String>().into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
