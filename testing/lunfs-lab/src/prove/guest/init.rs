//! The guest's init process.
//!
//! Its arguments follow `--` on the kernel command line. It reports on the serial console in lines
//! that start with `guest: `, and finally powers off.

use std::ffi::CString;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::system::RebootCommand;
use xtask::TaskResult;

use super::blocks::TaggedDisk;
use super::live::pause;
use super::records::{Appended, Slots};
use super::{cluster, workers};
use crate::prove::{fio, wait_until};
use crate::vm::early::{self, report};

const DISK: &str = "/dev/vda";
const MOUNT_POINT: &str = "/mnt";
/// Interval, in records, at which a large file is created and deleted to cause discards.
const DISCARD_EVERY: u64 = 16;
const DISCARDED_BYTES: usize = 1 << 20;

/// Options of the guest's init.
#[derive(Args)]
pub struct Options {
    /// Actions to run in order
    #[arg(required = true)]
    actions: Vec<Action>,
    /// Layout of the records on the disk
    #[arg(long)]
    layout: Layout,
    /// Seed of the record contents
    #[arg(long)]
    seed: u64,
    /// Takes the words that UEFI adds to the kernel's command line
    #[arg(long = "ignore", num_args = 0..)]
    _ignored: Vec<String>,
}

/// An action of the guest.
#[derive(Clone, Copy, ValueEnum)]
pub enum Action {
    /// Prepare the disk for records
    Make,
    /// Append records until the VM is killed
    Write,
    /// Verify all records and report the highest
    Verify,
    /// Write a clone's own records, separate from the inherited ones
    CloneWrite,
    /// Verify a clone's own records
    CloneVerify,
    /// Check the file system, without changing anything
    Fsck,
    /// Discard, write and verify the start of the disk with fio
    Trim,
    /// Write and verify the following region with fio
    Small,
    /// Write tagged blocks to an empty disk and read them back, until a line is entered
    WriteBlocks,
    /// Read the tagged blocks of a filled disk and verify them later, until a line is entered
    ReadBlocks,
    /// For each line that is entered, write a new block of each disk
    WriteOnRequest,
    /// Report the number in the TPM, and count it up in the background
    CountInTpm,
    /// Report the number in the TPM, and count it up once
    CountBoot,
    /// Prepare the disk for sbd
    MakeSlots,
    /// Ping the second node with sbd until a line is entered, and then reset it
    FirstNode,
    /// The same for the first node
    SecondNode,
    /// Report the slots of sbd
    ListSlots,
}

/// The layout of records on the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Layout {
    /// In files of an ext4
    Ext4,
    /// On the disk itself
    Raw,
}

/// Runs the actions, reports the result and powers off.
pub fn run(options: &Options) -> Result<TaskResult> {
    early::ensure_init()?;
    match set_up()
        .and_then(|()| options.actions.iter().try_for_each(|action| act(*action, options)))
    {
        Ok(()) => report("done"),
        Err(error) => report(&format!("failed: {error:#}")),
    }
    // Let the serial console drain.
    std::thread::sleep(Duration::from_millis(200));
    rustix::system::reboot(RebootCommand::PowerOff)?;
    Ok(TaskResult::Passed)
}

fn set_up() -> Result<()> {
    early::set_up()?;
    wait_until(DISK, || Ok(Path::new(DISK).exists()))?;
    let cache = fs::read_to_string("/sys/block/vda/queue/write_cache")?;
    report(&format!("disk of {} bytes, {}", disk_size()?, cache.trim()));
    Ok(())
}

fn disk_size() -> Result<u64> {
    let sectors = fs::read_to_string("/sys/block/vda/size")?;
    Ok(512 * sectors.trim().parse::<u64>()?)
}

fn act(action: Action, options: &Options) -> Result<()> {
    match action {
        Action::Make => make(options.layout),
        Action::Write => write(options, RecordSet::Disk),
        Action::Verify => verify(options, RecordSet::Disk),
        Action::CloneWrite => write(options, RecordSet::Clone),
        Action::CloneVerify => verify(options, RecordSet::Clone),
        Action::Fsck => {
            let status = Command::new("/sbin/e2fsck").args(["-fn", DISK]).status()?;
            report(&format!("fsck {}", status.code().unwrap_or(-1)));
            Ok(())
        }
        Action::Trim => run_fio(fio::TRIM, options.seed),
        Action::Small => run_fio(fio::SMALL, options.seed),
        Action::WriteBlocks => workers::run(tagged_disk(options.seed)?.writers()?),
        Action::ReadBlocks => workers::run(tagged_disk(options.seed)?.readers()?),
        Action::WriteOnRequest => pause::write_on_request(),
        Action::CountInTpm => super::tpm::count(),
        Action::CountBoot => super::tpm::count_boot(),
        Action::MakeSlots => cluster::make_slots(),
        Action::FirstNode => cluster::run_node(0),
        Action::SecondNode => cluster::run_node(1),
        Action::ListSlots => cluster::list_slots(),
    }
}

fn tagged_disk(seed: u64) -> Result<TaggedDisk> {
    let disk =
        rustix::fs::open(DISK, OFlags::RDWR | OFlags::DIRECT, Mode::empty()).context(DISK)?;
    Ok(TaggedDisk::new(disk.into(), disk_size()?, seed))
}

fn run_fio(job: &str, seed: u64) -> Result<()> {
    let mut fio = fio::verifying(seed);
    fio.args(job.split_whitespace()).args(["--ioengine=libaio", "--direct=1", "--filename", DISK]);
    // The default working directory, the workspace, does not exist in the guest.
    let found = fio::verified_writes(&fio::run(fio.current_dir("/"))?)?;
    report(&format!("found {found}"));
    Ok(())
}

fn make(layout: Layout) -> Result<()> {
    if layout == Layout::Ext4 {
        let status =
            Command::new("/sbin/mke2fs").args(["-q", "-F", "-t", "ext4", DISK]).status()?;
        ensure!(status.success(), "mke2fs: {status}");
    }
    report("made");
    Ok(())
}

fn verify(options: &Options, set: RecordSet) -> Result<()> {
    let highest = with_records(options, set, |records| records.highest())?;
    report(&format!("highest {highest}"));
    Ok(())
}

fn write(options: &Options, set: RecordSet) -> Result<()> {
    with_records(options, set, |records| {
        let highest = records.highest()?;
        report(&format!("writes after {highest}"));
        for number in highest + 1.. {
            records.write(number).with_context(|| format!("record {number}"))?;
            report(&format!("durable {number}"));
            if number.is_multiple_of(DISCARD_EVERY) {
                records.discard()?;
            }
        }
        Ok(())
    })
}

/// Selects a set of records. A clone has its own and those inherited from its disk.
#[derive(Clone, Copy)]
enum RecordSet {
    Disk,
    Clone,
}

impl RecordSet {
    /// Opens the records on ext4. A clone uses a different seed, so that writes leaking between
    /// disk and clone are detected.
    fn appended(self, seed: u64) -> Result<Appended> {
        let dir = Path::new(MOUNT_POINT);
        match self {
            RecordSet::Disk => Ok(Appended::new(dir, seed)),
            RecordSet::Clone => {
                let own = dir.join("clone");
                fs::create_dir_all(&own)?;
                File::open(dir)?.sync_all().context("fsync of the root")?;
                Ok(Appended::new(&own, !seed))
            }
        }
    }
}

/// The records of either layout.
enum Records {
    Ext4(Appended),
    Raw(Slots),
}

fn with_records<T>(
    options: &Options,
    set: RecordSet,
    act: impl FnOnce(&mut Records) -> Result<T>,
) -> Result<T> {
    match options.layout {
        Layout::Ext4 => {
            let data = CString::new("discard")?;
            rustix::mount::mount(DISK, MOUNT_POINT, "ext4", MountFlags::NOATIME, Some(&*data))
                .context("mount of the disk")?;
            let records = set.appended(options.seed);
            let result = records.and_then(|records| act(&mut Records::Ext4(records)));
            rustix::mount::unmount(MOUNT_POINT, UnmountFlags::empty()).context("unmount")?;
            result
        }
        Layout::Raw => {
            ensure!(matches!(set, RecordSet::Disk), "clones have their records in an ext4");
            let disk = File::options().read(true).write(true).open(DISK)?;
            act(&mut Records::Raw(Slots::new(disk, disk_size()?, options.seed)?))
        }
    }
}

impl Records {
    fn highest(&self) -> Result<u64> {
        match self {
            Records::Ext4(records) => records.highest(),
            Records::Raw(records) => records.highest(),
        }
    }

    fn write(&mut self, number: u64) -> Result<()> {
        match self {
            Records::Ext4(records) => records.write(number),
            Records::Raw(records) => records.write(number),
        }
    }

    /// Creates and deletes a file; the next ext4 commit discards its blocks.
    fn discard(&self) -> Result<()> {
        if let Records::Ext4(_) = self {
            let path = Path::new(MOUNT_POINT).join("discarded");
            fs::write(&path, vec![0xd5; DISCARDED_BYTES])?;
            File::open(&path)?.sync_all()?;
            fs::remove_file(&path)?;
        }
        Ok(())
    }
}
