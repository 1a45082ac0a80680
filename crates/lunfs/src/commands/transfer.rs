//! What `disk copy`, `disk move`, `send` and `receive` share: signals and the result.

use std::time::Instant;

use anyhow::Result;
use lunfs_api::record;
use lunfs_cli::transfer::Rate;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time::ms;
use lunfs_mover::job::{Options, Summary};
use lunfs_mover::relocate::{self, SWITCHING};
use lunfs_sys::Signals;

record! {
    /// The output of a transfer with `--json`.
    pub struct Output {
        /// Absolute path of the disk or the stream that was written.
        pub path: String,
        /// The data that this run has transferred.
        #[unit(bytes)]
        pub transferred: u64,
        /// The part of it that the array has copied.
        #[unit(bytes)]
        pub offloaded: u64,
        /// The snapshots that this run has transferred.
        #[unit(count)]
        pub snapshots: usize,
        /// The duration of this run.
        #[unit(ms)]
        pub duration_ms: u64,
        /// How long the exports of a moved disk were away; null if it had none.
        #[unit(ms)]
        pub pause_ms: Option<u64>,
    }
}

/// The options of the mover. From now on a signal ends the process, and prints `left`.
pub fn options(rate: Rate, left: &'static str) -> Result<Options> {
    // Every step is safe against a kill.
    runtime::on_signals(Signals::listen_without_hang_up, move || {
        relocate::interrupt();
        let _no_guest_waits = SWITCHING.lock();
        errln!("interrupted by a signal; {left}");
        std::process::exit(1);
    })?;
    Ok(rate.options())
}

/// Like [`options`], for moves. They go on when their terminal is lost.
pub fn options_of_moves(rate: Rate, left: &'static str) -> Result<Options> {
    runtime::on_reload(|| {})?;
    options(rate, left)
}

/// Runs a transfer, and prints its result after the path of its target and `what`.
pub fn report(
    path: String,
    what: &str,
    json: bool,
    work: impl FnOnce() -> Result<Summary>,
) -> Result<()> {
    let began = Instant::now();
    let Summary { bytes, offloaded, warning, snapshots, pause } = work()?;
    if let Some(warning) = warning {
        errln!("{warning}");
    }
    let (duration_ms, pause_ms) = (ms(began.elapsed()), pause.map(ms));
    if json {
        out::json(Output { path, transferred: bytes, offloaded, snapshots, duration_ms, pause_ms });
        return Ok(());
    }
    let mut text = format!("{} in {:.1} s", Size(bytes), began.elapsed().as_secs_f64());
    text.extend((offloaded > 0).then(|| format!(", {} of it by the array", Size(offloaded))));
    text.extend((snapshots > 0).then(|| format!(", snapshots: {snapshots}")));
    text.extend(pause_ms.map(|ms| format!("; its exports paused for {ms} ms")));
    outln!("{path} {what} ({text})");
    Ok(())
}
