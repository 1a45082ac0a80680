//! The options of the mover, for every command that moves data.

use std::sync::{Arc, Mutex};

use anyhow::Result;
use clap::Args;
use lunfs_client::background;
use lunfs_client::failure::require;
use lunfs_client::terminal::progress::Progress;
use lunfs_client::terminal::size::Size;
use lunfs_mover::job::{Options, StepProgress};
use lunfs_sys::locked;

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
    require!(
        !per_second.is_some_and(|size| size.ends_with('b')),
        Invalid,
        "a rate counts bytes, not bits"
    );
    let Size(rate) = per_second.unwrap_or(text).parse()?;
    require!(rate > 0, Invalid, "it must not be 0");
    Ok(rate)
}

impl Rate {
    /// The options of the mover, with a bar for each step.
    pub fn options(self) -> Options {
        let bar = Mutex::new(None::<(StepProgress, Progress)>);
        let display = move |progress: Option<StepProgress>| {
            let mut bar = locked(&bar);
            bar.take_if(|(first, _)| {
                progress.is_none_or(|now| now.step != first.step || now.total != first.total)
            });
            if let Some(now) = progress.filter(|now| now.total > 0) {
                let (_, bar) =
                    bar.get_or_insert_with(|| (now, Progress::new(now.step.name(), now.total)));
                bar.reach(now.done);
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
