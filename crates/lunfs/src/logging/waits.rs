//! Reports the long waits of the core: in the log of a daemon, or on the terminal of a command.

use lunfs_client::long_waits::show;
use lunfs_client::terminal::out::errln;
use lunfs_core::WAIT_SPAN;
use lunfs_sys::waits;
use tracing::Subscriber;
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The layer that lists the waits of the core.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let filter = filter_fn(|metadata| metadata.is_span() && metadata.name() == WAIT_SPAN);
    CoreWaits.with_filter(filter.with_max_level_hint(LevelFilter::INFO))
}

struct CoreWaits;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for CoreWaits {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut what = String::new();
        attributes
            .record(&mut |_: &Field, value: &dyn std::fmt::Debug| what = format!("{value:?}"));
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(waits::begin(what));
        }
    }
}

/// Shows long waits on the terminal, also the core's. For a command that has no log.
pub fn show_with_core() {
    // An error means that the layer is there.
    drop(tracing_subscriber::registry().with(layer()).try_init());
    show();
}

/// Logs the long waits of a daemon. `is_log_hidden`: the log does not go to stderr, which is the
/// terminal of `lunfs mount` until the mount is ready.
pub fn log(is_log_hidden: bool) {
    waits::watch(move |wait| {
        tracing::warn!(event = "waiting", seconds = wait.seconds, "{wait}");
        if is_log_hidden {
            errln!("{wait}");
        }
    });
}
