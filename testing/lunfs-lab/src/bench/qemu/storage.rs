//! The storage of all sides: files on this machine's disk, or devices with an array's latency.

use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use anyhow::Result;
use lunfs_harness::LoopDevice;

use super::job::{Image, Job, Operation};
use super::slow_lun::{self, Delay};
use crate::prove::world::{World, rewrite_blocks};

const CALIBRATIONS: u32 = 6;

pub struct Storage {
    directory: PathBuf,
    /// In microseconds. `None`: the volumes are files.
    latency: Option<u32>,
    delay: Delay,
    devices: Vec<LoopDevice>,
}

impl Storage {
    pub fn new(world: &World, latency: Option<u32>) -> Storage {
        Storage { directory: world.path(""), latency, delay: Delay::default(), devices: Vec::new() }
    }

    /// Adds a file or device. If it `is_thick`, no later write has to allocate its space.
    pub fn add(&mut self, name: &str, size: u64, is_thick: bool) -> Result<PathBuf> {
        let path = self.directory.join(name);
        if self.latency.is_none() {
            File::create_new(&path)?.set_len(size)?;
            return if is_thick { rewrite_blocks(&path).map(|()| path) } else { Ok(path) };
        }
        // The kernel provides pages of zeroes only when they are written.
        let device = slow_lun::attach(&path, vec![is_thick.into(); size as usize], &self.delay)?;
        let path = device.path().into();
        self.devices.push(device);
        Ok(path)
    }

    /// Makes the world's volume on thick storage.
    pub fn format(&mut self, world: &mut World, size: u64) -> Result<()> {
        match self.latency {
            Some(_) => world.format_device(self.add("volume", size, true)?),
            None => world.format_written_image(&format!("{}M", size >> 20)),
        }
    }

    /// Delays all devices so that QEMU sees the latency when it reads a raw one.
    pub fn calibrate(&self, raw: &Image, aio: &str) -> Result<()> {
        let Some(latency) = self.latency else { return Ok(()) };
        for _ in 0..CALIBRATIONS {
            let found = Job::scattered(Operation::Read, 1, 2000).run(raw, aio)?.elapsed;
            let missing = ((f64::from(latency) - found) * 1e3) as i64;
            // Only half, so that one disturbed run does not decide.
            let delay = self.delay.load(Ordering::Relaxed).saturating_add_signed(missing / 2);
            self.delay.store(delay, Ordering::Relaxed);
        }
        Ok(())
    }
}
