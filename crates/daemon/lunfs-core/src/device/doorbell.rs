//! Polls this host's doorbell, also while one read of it is lost on a path.

use std::time::Duration;

use futures_util::future::{Either, select};

use super::Device;
use crate::error::Result;
use crate::types::Boxed;
use crate::waits::{Wait, waiting_for};

/// How long a read may take before the route of the heartbeats is used beside it.
const SLOW_READ: Duration = Duration::from_secs(2);

/// Reads the same bytes again and again.
pub struct Poller<'d> {
    device: &'d Device,
    at: u64,
    len: usize,
    /// The kernel repeats a lost command only after 30 s. Until then no other read takes its route.
    slow: Option<(Boxed<'d, Result<Vec<u8>>>, Wait)>,
}

impl<'d> Poller<'d> {
    /// Polls `len` bytes at the byte offset `at`.
    pub fn new(device: &'d Device, at: u64, len: usize) -> Poller<'d> {
        Poller { device, at, len, slow: None }
    }

    /// Whether a read is overdue. All other I/O takes its route, so the watchdog must keep running.
    pub fn is_stalled(&self) -> bool {
        self.slow.is_some()
    }

    /// The bytes, which may be outdated after a stall.
    pub async fn read(&mut self) -> Result<Vec<u8>> {
        let Poller { device, at, len, .. } = *self;
        let began = device.now();
        let (read, wait, limit) = match self.slow.take() {
            Some((read, wait)) => (read, Some(wait), Duration::ZERO),
            None => (Box::pin(device.read_at(at, len)) as Boxed<'d, _>, None, SLOW_READ),
        };
        let done = match device.is_array() {
            false => read.await,
            true => match select(read, device.sleep(limit)).await {
                Either::Left((done, _)) => done,
                Either::Right(((), read)) => {
                    let what = "the storage to answer a read of this host's slot";
                    self.slow = Some((read, wait.unwrap_or_else(|| waiting_for(what))));
                    device.note_outage();
                    let bytes = device.env.lun.read_back(at, len).await;
                    // R1, as after every read.
                    device.wait_for_lease().await?;
                    return Ok(bytes?);
                }
            },
        };
        if !limit.is_zero() {
            device.note_latency(device.now().since(began));
        }
        done
    }
}
