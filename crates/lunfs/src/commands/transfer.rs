//! What `disk copy`, `disk move`, `send` and `receive` share: options, progress and the result.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::Args;
use lunfs_api::record;
use lunfs_api::transfer::Step;
use lunfs_host::Signals;
use lunfs_mover::disk::Disk;
use lunfs_mover::job::{Options, Summary};
use lunfs_mover::relocate::SWITCHING;

use crate::output::out::{self, errln, outln};
use crate::output::progress::Progress;
use crate::output::size::Size;
use crate::runtime;

/// The option of all transfers.
#[derive(Args, Default)]
pub struct Rate {
    /// Move at most this many bytes per second, as in 100M. Without it, only the latency of this
    /// machine's guests slows the work
    #[arg(long, value_name = "SIZE")]
    rate: Option<Size>,
}

record! {
    /// The output of a transfer with `--json`.
    pub struct Output {
        /// Absolute path of the disk that was written.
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

impl Rate {
    /// The options of the mover. From now on a signal ends the process, and prints `left`.
    pub fn options(&self, left: &'static str) -> Result<Options> {
        let rate = self.rate.map(|Size(rate)| rate);
        ensure!(rate != Some(0), "--rate must not be 0");
        // Every step is safe against a kill.
        runtime::on_signals(Signals::listen_without_hang_up, move || {
            let _no_guest_waits = SWITCHING.lock();
            errln!("interrupted by a signal; {left}");
            std::process::exit(1);
        })?;
        let bar = Mutex::new(None::<((Step, u64), Progress)>);
        let display = move |progress: Option<(Step, u64, u64)>| {
            let mut bar = bar.lock().unwrap_or_else(PoisonError::into_inner);
            bar.take_if(|(shown, _)| {
                progress.is_none_or(|(step, _, total)| *shown != (step, total))
            });
            if let Some((step, done, total @ 1..)) = progress {
                let new = || ((step, total), Progress::new(step.name(), total));
                bar.get_or_insert_with(new).1.reach(done);
            }
        };
        Ok(Options { rate, display: Some(Arc::new(display)), ..Options::default() })
    }
}

/// Runs a transfer to a disk, and prints its result after the disk's name and `what`.
pub fn report(
    to: &Disk,
    (what, json): (&str, bool),
    work: impl FnOnce() -> Result<Summary>,
) -> Result<()> {
    let began = Instant::now();
    let Summary { bytes, offloaded, warning, snapshots, pause } = work()?;
    if let Some(warning) = warning {
        errln!("{warning}");
    }
    let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let (path, duration_ms, pause_ms) = (to.shown(), ms(began.elapsed()), pause.map(ms));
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
