//! A metric and its samples.

use lunfs_sys::text::printable;

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that may rise and fall.
    Gauge,
    /// A count since the mount.
    Counter,
    /// Counts by upper bound.
    Histogram,
}

/// A metric with its samples of all mounts.
#[derive(Clone)]
pub struct Family {
    /// Its name, without the suffixes of its samples.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its description.
    pub help: &'static str,
    /// Its samples.
    pub samples: Vec<Sample>,
}

/// One value of a metric.
#[derive(Clone)]
pub struct Sample {
    /// `_total`, `_bucket`, `_sum`, `_count`, or nothing.
    pub suffix: &'static str,
    /// Names and printable values.
    pub labels: Vec<(&'static str, String)>,
    /// The value.
    pub value: f64,
}

impl Sample {
    /// A sample without labels.
    pub fn of(value: impl Into<f64>) -> Sample {
        Sample { suffix: "", labels: Vec::new(), value: value.into() }
    }

    /// An integer without labels.
    pub fn count(value: u64) -> Sample {
        Sample::of(value as f64)
    }

    /// Adds a label.
    pub fn with(mut self, key: &'static str, value: &str) -> Sample {
        self.labels.push((key, printable(value)));
        self
    }
}
