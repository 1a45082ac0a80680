//! Logging: JSON lines in a file, and optionally text on stderr, which may be the journal.
//!
//! `LUNFS_LOG` filters both, as in `LUNFS_LOG=debug` or `LUNFS_LOG=lunfs_core=trace,info`.
//!
//! Logging never blocks: a stalled terminal or journald would stop the host's heartbeats. Each
//! destination has its own writer thread (`sink`).

mod events;
mod file;
mod journal;
mod sink;
pub mod waits;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};

pub use file::Keep;
use file::LogFile;
use sink::Sink;

const LOG_DIR: &str = "/run/lunfs/log";
/// Timeout for flushing the log at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static SINKS: OnceLock<Vec<Arc<Sink>>> = OnceLock::new();

/// Returns the default log path and creates its directory.
pub fn default_path(host: &str) -> Result<PathBuf> {
    make_log_dir()
        .with_context(|| format!("cannot create {LOG_DIR}; give another path with --log"))?;
    // Host names may contain slashes.
    let name = host.replace('/', "_");
    Ok(Path::new(LOG_DIR).join(format!("{name}-{}.jsonl", std::process::id())))
}

fn make_log_dir() -> std::io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(LOG_DIR)
}

/// Opens a log. The file is created but its directory is not, so a mistyped path is an error.
pub fn open(path: &Path, keep: Keep) -> Result<LogFile> {
    let what = || format!("cannot log to {}; give another path with --log", path.display());
    if let Some(dir) = path.parent().filter(|dir| !dir.is_dir()) {
        refuse!(NotFound, "{}: there is no directory {}", what(), dir.display());
    }
    LogFile::open(path, keep).with_context(what)
}

/// Starts logging.
pub fn start(path: &Path, keep: Keep, to_stderr: bool) -> Result<()> {
    let file = Sink::start("the log", open(path, keep)?)?;
    let stderr = to_stderr.then(|| Sink::start("stderr", std::io::stderr())).transpose()?;
    let sinks = [Some(&file), stderr.as_ref()].into_iter().flatten().map(Arc::clone).collect();
    let json = fmt::layer().json().with_writer(file).with_filter(filter());
    let (journal, stderr) = if journal::is_stderr() { (stderr, None) } else { (None, stderr) };
    let journal = journal.map(|stderr| {
        fmt::layer().event_format(journal::Format).with_writer(stderr).with_filter(filter())
    });
    let text = stderr.map(|stderr| {
        fmt::layer().compact().with_target(false).with_writer(stderr).with_filter(filter())
    });
    let logs = tracing_subscriber::registry().with(json).with(text).with(journal);
    logs.with(events::layer()).with(waits::layer()).init();
    // Logging starts once.
    let _ = SINKS.set(sinks);
    Ok(())
}

/// Reopens the log file after rotation.
pub fn reopen() {
    SINKS.get().into_iter().flatten().for_each(|sink| sink.reopen());
}

/// Flushes the log before exit, with a timeout.
pub fn finish() {
    lunfs_host::observe::hooks::finish(FLUSH_TIMEOUT);
    let end = Instant::now() + FLUSH_TIMEOUT;
    SINKS.get().into_iter().flatten().for_each(|sink| sink.finish(end));
}

fn filter() -> Targets {
    let text = std::env::var("LUNFS_LOG").unwrap_or_default();
    // An empty part would mean `error`.
    let parts: Vec<&str> = text.split(',').filter(|part| !part.is_empty()).collect();
    let chosen = parts.join(",").parse().ok().filter(|_| !parts.is_empty());
    chosen.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO))
}
