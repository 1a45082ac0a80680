//! Logs: one JSON object a line for programs, text on stderr for people who watch.
//!
//! `LUNFS_LOG` filters both, as in `LUNFS_LOG=debug` or `LUNFS_LOG=lunfs_core=trace,info`.
//!
//! Who logs never waits for who reads: a terminal that stands still, or a hung journal, would stop
//! the heartbeats of the host. Each place has a thread that writes there (`outlet`).

mod file;
mod outlet;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, fmt};

pub use file::Keep;
use file::LogFile;
use outlet::Outlet;

const LOG_DIR: &str = "/run/lunfs/log";
/// How long the last lines may take to be written.
const END_MAX: Duration = Duration::from_secs(1);

/// Where lines go.
static OUTLETS: OnceLock<Vec<Arc<Outlet>>> = OnceLock::new();

/// Where a host logs unless told otherwise; the directory is made.
pub fn default_path(host: &str) -> Result<PathBuf> {
    make_log_dir()
        .with_context(|| format!("cannot make {LOG_DIR}; give another place with --log"))?;
    // Slashes would lead elsewhere; names on the volume may have them.
    let name = host.replace('/', "_");
    Ok(Path::new(LOG_DIR).join(format!("{name}-{}.jsonl", std::process::id())))
}

fn make_log_dir() -> std::io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(LOG_DIR)
}

/// Starts logging to a file, and to stderr if asked for. The file is made, its directory is not:
/// a mistyped place would take the log where nobody looks.
pub fn start(path: &Path, keep: Keep, to_stderr: bool) -> Result<()> {
    let what = || format!("cannot log to {}; give another place with --log", path.display());
    if let Some(dir) = path.parent().filter(|dir| !dir.is_dir()) {
        bail!("{}: there is no directory {}", what(), dir.display());
    }
    let file = LogFile::open(path, keep).with_context(what)?;
    let file = Outlet::start("the log", file)?;
    let stderr = to_stderr.then(|| Outlet::start("stderr", std::io::stderr())).transpose()?;
    let outlets = [Some(&file), stderr.as_ref()].into_iter().flatten().map(Arc::clone).collect();
    let json = fmt::layer().json().with_writer(file).with_filter(filter());
    let text = stderr.map(|stderr| {
        fmt::layer().compact().with_target(false).with_writer(stderr).with_filter(filter())
    });
    tracing_subscriber::registry().with(json).with(text).init();
    // Logging starts once.
    let _ = OUTLETS.set(outlets);
    Ok(())
}

/// After the log was renamed: has lines go to a new file of its name.
pub fn reopen() {
    OUTLETS.get().into_iter().flatten().for_each(|outlet| outlet.reopen());
}

/// Before this program ends: what was logged is written, unless nobody takes it.
pub fn finish() {
    let end = Instant::now() + END_MAX;
    OUTLETS.get().into_iter().flatten().for_each(|outlet| outlet.finish(end));
}

fn filter() -> EnvFilter {
    EnvFilter::try_from_env("LUNFS_LOG").unwrap_or_else(|_| EnvFilter::new("info"))
}
