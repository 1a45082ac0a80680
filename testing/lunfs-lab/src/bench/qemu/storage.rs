//! The storage of all sides: devices with an array's latency, with or without a write cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_harness::LoopDevice;

use super::client::{BlkioClient, Request};
use super::slow_lun::{self, Commands, Delay};
use crate::prove::world::World;

const CALIBRATIONS: u32 = 6;
const CALIBRATION_READS: u32 = 1000;

pub struct Storage {
    directory: PathBuf,
    delay: Delay,
    devices: Vec<LoopDevice>,
}

impl Storage {
    pub fn new(world: &World) -> Storage {
        Storage { directory: world.path(""), delay: Delay::default(), devices: Vec::new() }
    }

    /// Adds a device. If it `is_thick`, no later write has to allocate its memory.
    pub fn add(&mut self, size: u64, is_thick: bool, commands: &Commands) -> Result<PathBuf> {
        let point = self.directory.join(format!("lun-{}", self.devices.len()));
        // The kernel provides pages of zeroes only when they are written.
        let bytes = vec![is_thick.into(); size as usize];
        let device = slow_lun::attach(&point, bytes, &self.delay, commands)?;
        let path = device.path().into();
        self.devices.push(device);
        Ok(path)
    }

    /// Without a cache, the kernel sends no flushes. With one, it emulates FUA by a flush.
    pub fn set_write_cache(&self, has_cache: bool) -> Result<()> {
        for device in &self.devices {
            let name = device.path().file_name().context("a device has no name")?;
            let setting = Path::new("/sys/block").join(name).join("queue/write_cache");
            fs::write(setting, if has_cache { "write back" } else { "write through" })?;
        }
        Ok(())
    }

    /// Delays all devices, so that a direct read takes this long.
    pub fn calibrate(&self, latency: Duration) -> Result<()> {
        let mut client = BlkioClient::open(self.devices.first().context("no device")?.path())?;
        for _ in 0..CALIBRATIONS {
            let read = |_| client.complete(Request::Read { at: 0, len: 4096 });
            let total = (0..CALIBRATION_READS).map(read).sum::<Result<Duration>>()?;
            let found = total / CALIBRATION_READS;
            let missing = latency.as_nanos() as i64 - found.as_nanos() as i64;
            // Only half, so that one disturbed run does not decide.
            let delay = self.delay.load(Ordering::Relaxed).saturating_add_signed(missing / 2);
            self.delay.store(delay, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        // The next user of a loop device would inherit the setting.
        drop(self.set_write_cache(true));
    }
}
