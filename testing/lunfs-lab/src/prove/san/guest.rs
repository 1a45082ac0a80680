//! A stand-in for a VM: qemu-io, which writes to a disk of the volume and ends at its first error.

use anyhow::{Context, Result, ensure};

use super::cluster::{self, DIR};
use super::qemu_io;
use super::workload::STOP_FILE;
use crate::san::{Bed, COMMAND_LIMIT, Job, Machine};

/// How QEMU reaches its disk.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// An NBD export.
    Export,
    /// The file in the mount, with `cache=none`.
    File,
    /// An NBD export of a disk with a snapshot, to which it commits like a database.
    Database,
}

/// A running qemu-io.
pub struct Guest {
    disk: String,
    mb: u64,
    job: Job,
}

impl Guest {
    /// Creates a disk of `mb` MiB. Returns when the first writes to it are flushed.
    pub fn start(machine: Machine, route: Route, mb: u64) -> Result<Guest> {
        install(machine)?;
        let name = format!("{}-{route:?}-{mb}", machine.name());
        let disk = format!("{DIR}/{name}.raw");
        let shell = machine.shell();
        shell.check(&format!(
            "[ ! -e {disk} ] || lunfs rm {disk}; lunfs disk create {disk} --size {mb}M"
        ))?;
        let workload = match route {
            Route::Export | Route::File => "write-image",
            Route::Database => {
                shell.check(&format!("lunfs snapshot create {disk}@before"))?;
                "commit-image"
            }
        };
        let image = match route {
            Route::File => disk.clone(),
            Route::Export | Route::Database => {
                shell.check(&format!("lunfs export nbd {disk} --socket /run/{name}"))?;
                format!("'nbd+unix:///?socket=/run/{name}'")
            }
        };
        let job = cluster::workload(machine, &format!("{workload} {image} 0 {mb}"))?;
        let mut guest = Guest { disk, mb, job };
        guest.wait_for_writes(1)?;
        Ok(guest)
    }

    /// The number of writes that it has reported as flushed.
    pub fn flushed(&mut self) -> u64 {
        self.job.last_line().parse().unwrap_or(0)
    }

    /// Fails if it has had an error.
    pub fn ensure_running(&mut self) -> Result<()> {
        self.job.ensure_running().context("a guest has had an error")
    }

    /// Waits until it has flushed `more` writes.
    pub fn wait_for_writes(&mut self, more: u64) -> Result<()> {
        let wanted = self.flushed() + more;
        cluster::poll(&format!("{more} more writes to {}", self.disk), || {
            self.ensure_running()?;
            Ok(self.flushed() >= wanted)
        })
    }

    /// Fails unless `reader` finds every flushed write of this guest, which has ended. Returns
    /// their number.
    pub fn verify(mut self, reader: Machine) -> Result<u64> {
        install(reader)?;
        let (count, Guest { disk, mb, .. }) = (self.flushed(), &self);
        ensure!(count > 0, "nothing was written to {disk}");
        let verify = format!("verify-image {disk} {count} {mb}");
        cluster::workload(reader, &verify)?.succeed(3 * COMMAND_LIMIT)?;
        Ok(count)
    }
}

/// Starts a guest on each machine, by turns on an export and on a file.
pub fn start_all(bed: &Bed, mb: u64) -> Result<Vec<Guest>> {
    let routes = [Route::Export, Route::File].into_iter().cycle();
    bed.machines().zip(routes).map(|(machine, route)| Guest::start(machine, route, mb)).collect()
}

/// Waits until each guest has flushed writes that it began from now on.
pub fn wait_for_all(guests: &mut [Guest]) -> Result<()> {
    guests.iter_mut().try_for_each(|guest| guest.wait_for_writes(12))
}

/// Ends `guests` and verifies their disks on the last machine. Nobody may have been fenced. Returns
/// a summary.
pub fn finish(bed: &Bed, mut guests: Vec<Guest>) -> Result<String> {
    bed.on_all(|machine| machine.shell().check(&format!("touch {STOP_FILE}")))?;
    guests.iter_mut().try_for_each(|guest| guest.job.succeed(COMMAND_LIMIT).map(drop))?;
    let reader = bed.machines().last().context("a bed has machines")?;
    let writes: u64 = guests.into_iter().map(|guest| guest.verify(reader)).sum::<Result<_>>()?;
    cluster::ensure_nobody_fenced(bed)?;
    Ok(format!("{writes} guest writes without an error or a loss; nobody fenced"))
}

fn install(machine: Machine) -> Result<()> {
    let test = machine.shell().run(&format!("[ -x {} ]", qemu_io::PROGRAM), COMMAND_LIMIT)?;
    if test.code == 0 { Ok(()) } else { machine.shell().install(qemu_io::PROGRAM) }
}
