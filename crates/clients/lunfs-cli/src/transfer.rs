//! The options of the mover, for every command that moves data.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, ensure};
use clap::Args;
use lunfs_api::transfer::TransferStep;
use lunfs_client::background;
use lunfs_mover::job::Options;
use lunfs_terminal::progress::Progress;
use lunfs_terminal::size::Size;

/// The option `--rate`.
#[derive(Args, Clone, Copy, Default)]
pub struct Rate {
    /// Move at most this many bytes per second, as in 100M or 1.5GiB/s. Without it, only the
    /// latency of this machine's guests slows the work
    #[arg(id = "rate", long = "rate", value_name = "RATE", value_parser = bytes_per_second)]
    pub limit: Option<u64>,
}

fn bytes_per_second(text: &str) -> Result<u64> {
    let per_second = text.trim().strip_suffix("/s");
    ensure!(!per_second.is_some_and(|it| it.ends_with('b')), "a rate counts bytes, not bits");
    let Size(rate) = per_second.unwrap_or(text).parse()?;
    ensure!(rate > 0, "it must not be 0");
    Ok(rate)
}

impl Rate {
    /// The options of the mover, with a bar for each step.
    pub fn options(self) -> Options {
        let bar = Mutex::new(None::<((TransferStep, u64), Progress)>);
        let display = move |progress: Option<(TransferStep, u64, u64)>| {
            let mut bar = bar.lock().unwrap_or_else(PoisonError::into_inner);
            bar.take_if(|(shown, _)| {
                progress.is_none_or(|(step, _, total)| *shown != (step, total))
            });
            if let Some((step, done, total @ 1..)) = progress {
                let new = || ((step, total), Progress::new(step.name(), total));
                bar.get_or_insert_with(new).1.reach(done);
            }
        };
        Options {
            rate: self.limit,
            display: Some(Arc::new(display)),
            starter: Some(background::start_part),
            ..Options::default()
        }
    }
}
