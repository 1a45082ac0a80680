//! Text for people. Names come from users and from the repository, and are escaped.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use lunfs_api::transfer::Step;
use lunfs_host::sys::text::printable;
use lunfs_mover::job::Options;

/// Prints a line to stdout.
pub fn say(line: &str) -> Result<()> {
    writeln!(io::stdout(), "{}", printable(line)).context("cannot write the output")
}

/// Prints a line of JSON to stdout.
pub fn json(value: &impl serde::Serialize) -> Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(value)?).context("cannot write the output")
}

/// Prints a line to stderr.
pub fn warn(line: &str) {
    drop(writeln!(io::stderr(), "lunfs backup: {}", printable(line)));
}

/// Bytes, as in `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).clamp(1, 5);
    format!(
        "{:.1} {}iB",
        bytes as f64 / (1u64 << (10 * power)) as f64,
        char::from(b" KMGTP"[power as usize])
    )
}

/// Parses bytes per second, as in `100M`.
pub fn rate(text: &str) -> Result<u64> {
    let digits = text.trim_end_matches("iB").trim_end_matches(['K', 'M', 'G']);
    let power = "KMG".find(|unit| text[digits.len()..].starts_with(unit)).map_or(0, |at| at + 1);
    let rate = digits.parse::<u64>()?.saturating_mul(1 << (10 * power));
    ensure!(rate > 0, "it must not be 0");
    Ok(rate)
}

/// Parses a time, as in `90d`.
pub fn seconds(text: &str) -> Result<u64> {
    let units = [("s", 1), ("min", 60), ("h", 3600), ("d", 86_400), ("w", 604_800)];
    let parse =
        |(unit, seconds)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(seconds);
    units.into_iter().find_map(parse).context("a whole number with s, min, h, d or w, as in 90d")
}

/// The options of the mover, with progress on a terminal.
pub fn mover(rate: Option<u64>) -> Options {
    let shown = AtomicU64::new(u64::MAX);
    let display = move |progress: Option<(Step, u64, u64)>| {
        let percent =
            progress.and_then(|(_, done, total)| done.saturating_mul(100).checked_div(total));
        let line =
            progress.zip(percent).map(|((_, _, total), it)| format!("{it:3}% of {}", size(total)));
        let now = percent.unwrap_or(u64::MAX);
        if shown.swap(now, Ordering::Relaxed) != now && io::stderr().is_terminal() {
            drop(write!(io::stderr(), "{:24}\r", line.unwrap_or_default()));
        }
    };
    Options { rate, display: Some(Arc::new(display)), ..Options::default() }
}
