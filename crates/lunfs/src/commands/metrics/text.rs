//! The two text formats of metrics.

use super::family::{Family, Kind, Sample};

/// A text format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// OpenMetrics 1.0.
    OpenMetrics,
    /// Prometheus's own, which promtool and the textfile collector read.
    Prometheus,
}

impl Format {
    /// The format for an `Accept` header.
    pub fn accepted_by(accept: &str) -> Format {
        match accept.contains("application/openmetrics-text") {
            true => Format::OpenMetrics,
            false => Format::Prometheus,
        }
    }

    /// Its media type.
    pub fn content_type(self) -> &'static str {
        match self {
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// The lines of an exposition.
pub fn lines(families: &[Family], format: Format) -> Vec<String> {
    let mut lines = Vec::new();
    for Family { name, kind, help, samples } in families {
        let (suffix, kind) = match (kind, format) {
            (Kind::Counter, Format::Prometheus) => ("_total", "counter"),
            (Kind::Counter, Format::OpenMetrics) => ("", "counter"),
            (Kind::Gauge, _) => ("", "gauge"),
            (Kind::Histogram, _) => ("", "histogram"),
        };
        lines.push(format!("# HELP {name}{suffix} {help}"));
        lines.push(format!("# TYPE {name}{suffix} {kind}"));
        lines.extend(samples.iter().map(|sample| line(name, sample)));
    }
    lines.extend((format == Format::OpenMetrics).then(|| "# EOF".to_owned()));
    lines
}

/// The values of labels have no control characters.
fn line(name: &str, Sample { suffix, labels, value }: &Sample) -> String {
    let escaped = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"");
    let labels = labels.iter().map(|(key, value)| format!("{key}=\"{}\"", escaped(value)));
    format!("{name}{suffix}{{{}}} {value}", labels.collect::<Vec<_>>().join(","))
}
