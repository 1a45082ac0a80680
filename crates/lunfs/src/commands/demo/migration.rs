//! The step of the demonstration in which a writing client changes hosts.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::Instant;

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::outln;
use lunfs_sys::ofd;

use super::sandbox::{self, Host, Sandbox};

/// The name of the client's disk.
pub const DISK: &str = "vm.raw";
const BLOCK: u64 = 4096;
/// Blocks that the client writes on each host.
const BLOCKS: u64 = 500;
/// The byte that QEMU locks while its guest may write.
const WRITE_BYTE: u64 = 101;

/// Does what QEMU does in a live migration, and verifies every block.
pub fn move_client(sandbox: &Sandbox, from: &Host, to: &Host) -> Result<()> {
    let paths = [from, to].map(|host| host.dir.join(DISK));
    sandbox.run_echoed(&["disk", "create", "--size", "64M"], &[&paths[0]])?;
    let open = |path| File::options().read(true).write(true).open(path);
    let (source, destination) = (open(&paths[0])?, open(&paths[1])?);
    require!(ofd::try_share(&source, WRITE_BYTE, 1)?, Failed, "alpha cannot take the disk");
    write(&source, 0..BLOCKS)?;
    require!(write(&destination, 0..1).is_err(), Failed, "beta can write a disk that alpha has");

    let stopped = Instant::now();
    source.sync_data()?;
    ofd::unlock(&source, WRITE_BYTE)?;
    require!(ofd::try_share(&destination, WRITE_BYTE, 1)?, Failed, "beta cannot take the disk");
    let pause = stopped.elapsed().as_millis();
    write(&destination, BLOCKS..2 * BLOCKS)?;
    destination.sync_data()?;

    let mut block = vec![0; BLOCK as usize];
    for number in 0..2 * BLOCKS {
        destination.read_exact_at(&mut block, number * BLOCK)?;
        require!(
            block == sandbox::content(number, BLOCK),
            Failed,
            "block {number} differs on beta"
        );
    }
    outln!("   it wrote {BLOCKS} blocks on each host, and paused for {pause} ms; all are intact");
    sandbox.run_echoed(&["disk", "list"], &[&to.dir])
}

fn write(disk: &File, mut blocks: Range<u64>) -> std::io::Result<()> {
    blocks
        .try_for_each(|number| disk.write_all_at(&sandbox::content(number, BLOCK), number * BLOCK))
}
