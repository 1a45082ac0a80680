//! Copies of the LUN with an open flush log, mounted as `mount --copy` does.
//!
//! A copy is read within one instant of the world, on a clock of its own. So it checks what a
//! crash would leave, and the run continues as if there had been none.

use std::future::ready;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_core::env::{Capabilities, Compared, Env, Instant, IoError, IoFuture, Lun};
use lunfs_core::export::BlockFile;
use lunfs_core::{Error, Identity, Kind, Machines, MountOptions, Overlay, Volume, mark_slots_dead};
use lunfs_testkit::{Limits, MemoryFence, MemoryMachine, Time};

use super::Disk;
use super::contents::{DISK_SIZE, Read, WHOLE};
use super::daemon::Export;
use crate::executor::Owner;
use crate::lun::faults::MILLISECOND;
use crate::lun::medium::Medium;
use crate::world::World;

const LIMITS: Limits = Limits { seconds: 600, polls: u64::MAX, polls_at_once: 1_000_000 };

/// The contents of the LUN at one instant.
struct Image {
    medium: Medium,
    capabilities: Capabilities,
}

impl Lun for Image {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        Box::pin(ready(Ok(self.medium.range(at, len))))
    }

    fn write(&self, _: u64, _: Vec<u8>, _: bool, _: Instant) -> IoFuture<Result<(), IoError>> {
        panic!("a copy is written")
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        panic!("a copy is flushed")
    }

    fn compare_and_write(
        &self,
        _: u64,
        _: Vec<u8>,
        _: Vec<u8>,
        _: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        panic!("a lock of a copy is written")
    }

    fn unmap(&self, _: u64, _: u64, _: Instant) -> IoFuture<Result<(), IoError>> {
        panic!("a copy is unmapped")
    }
}

impl Export {
    /// Follows a flush with an open log. The copy may meet the guest's next requests in flight.
    pub(super) fn copy_lun(&self) {
        let world = Rc::clone(&self.world);
        let disk = Rc::clone(&self.disk);
        let capabilities = self.lun().capabilities();
        let at = world.executor.now() + self.rng.below(self.rng.pick(&[0, 3]) * MILLISECOND + 1);
        self.world.executor.at(at, move || {
            let mut medium = world.lun.snapshot();
            // An array's snapshot may lack any part of the volatile cache.
            medium.lose_power(&world.rng, *world.rng.pick(&[0, 50, 100]));
            if let Err(what) = check_copy(&world, &disk, Image { medium, capabilities }) {
                world.findings.add(Owner::WORLD, format!("{what}, on a copy"));
            }
        });
    }
}

/// The disk must have all flushed writes, and no byte that was not written to it.
fn check_copy(world: &World, disk: &Disk, image: Image) -> Result<(), String> {
    world.note(Owner::WORLD, "copy", disk.id.addr.0, "");
    world.count(|stats| stats.copies += 1);
    let time = Time::begin();
    let env = Env {
        lun: Rc::new(Overlay::new(Rc::new(image))),
        fence: Rc::new(MemoryFence::default()),
        clock: Rc::new(time.clone()),
        rng: Rc::new(world.rng.fork()),
        on_takeover: None,
    };
    match time.run(LIMITS, mount_and_read(world, disk, env)) {
        Ok(Ok(read)) => disk.contents.check(Read::LAST, &WHOLE, &read),
        Ok(Err(error)) => Err(format!("a read fails with {:?}: {error}", error.kind)),
        Err(hang) => Err(format!("a read hangs: {hang}")),
    }
}

async fn mount_and_read(world: &World, disk: &Disk, env: Env) -> Result<Vec<u8>, Error> {
    let identity = Identity::default();
    mark_slots_dead(&env, &identity).await?;
    let options = MountOptions {
        name: "copy".into(),
        read_only: true,
        machines: Machines::Several,
        identity,
    };
    let volume = Volume::mount(env, options).await?;
    let reading = async {
        if world.rng.percent(50) {
            return volume.data.read(disk.id, 0, DISK_SIZE as usize).await;
        }
        let machine = MemoryMachine::new([0; 16], 0).seen_by(Rc::new(()));
        BlockFile::open(&volume, &machine, disk.id, None).await?.read(0, DISK_SIZE as usize).await
    };
    let read = match select(volume.serve(), pin!(reading)).await {
        Either::Left((why, _)) => Err(Error::new(Kind::Stopped, format!("{why:?}"))),
        Either::Right((read, _)) => read,
    };
    let has_writes = volume.counters().flush_log_writes_replayed > 0;
    world.count(|stats| stats.copies_with_replayed_writes += u64::from(has_writes));
    read
}
