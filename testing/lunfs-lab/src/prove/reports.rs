//! `reports`: reproduces bugs that users reported, with the tools they used.
//!
//! Only reports whose input comes from other programs are here; the rest have ordinary tests.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use xtask::shell;

use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params};

/// Size of the disk that is imported, and how much of it has data.
const DISK: u64 = 32 << 20;
const DATA: u64 = 4 << 20;

/// A mounted volume and a local directory for images.
struct Fixture<'w> {
    world: &'w World,
    host: &'w Host,
    images: PathBuf,
}

type Report = fn(&Fixture<'_>) -> Result<()>;

const REPORTS: &[(&str, Report)] = &[
    ("a write racing with a store to the same mapped page is kept", write_to_mapped_page),
    ("a packed image is unpacked, whatever its name is", import_packed),
    ("a truncated image is refused", import_truncated),
    ("a text with the name of an image is refused", import_text),
    ("a copy of a volume in use is mounted at the same time", mount_copy),
    ("an image with shared extents is mounted, and so is its copy", mount_reflinks),
];

/// Runs all reports, or those selected by `--only`.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("reports", params.is_slice)?;
    world.format_image("1G")?;
    let host = world.mount("a")?;
    let images = world.path("images");
    fs::create_dir(&images)?;
    let mut rng = Rng(params.seed | 1);
    let disk = File::create(images.join("disk.raw"))?;
    disk.write_all_at(&rng.bytes(DATA), 1 << 20)?;
    disk.set_len(DISK)?;
    let fixture = Fixture { world: &world, host: &host, images };
    let (mut run, mut failed) = (0, 0);
    for (name, report) in REPORTS {
        if params.only.as_ref().is_some_and(|only| !name.contains(only.as_str())) {
            continue;
        }
        run += 1;
        match report(&fixture) {
            Ok(()) => println!("{name}: yes"),
            Err(error) => {
                failed += 1;
                println!("{name}: NO: {error:#}");
            }
        }
    }
    world.unmount(host)?;
    world.check()?;
    if failed == 0 {
        world.done();
    }
    Ok(Measurement {
        measured: format!("{failed} of {run} reports happen again"),
        bound: "0".into(),
        passed: failed == 0 && run > 0,
    })
}

impl Fixture<'_> {
    /// Runs a shell script in the image directory.
    fn shell(&self, lines: &str) -> Result<()> {
        shell::run(shell::command("sh", ["-ec", lines]).current_dir(&self.images))
    }

    /// Imports an image and returns the disk's contents, or `None` if it is refused.
    fn import(&self, image: &str) -> Result<Option<Vec<u8>>> {
        let disk = self.host.point.join("imported");
        let mut create = self.world.lunfs(["disk", "create", "--from"]);
        let created = create.arg(self.images.join(image)).arg(&disk).output()?;
        if !created.status.success() {
            println!("{image}: {}", String::from_utf8_lossy(&created.stderr).trim());
            ensure!(!disk.exists(), "{image} is refused, but left a disk");
            return Ok(None);
        }
        let bytes = fs::read(&disk)?;
        shell::output(self.world.lunfs(["disk", "delete"]).arg(&disk))?;
        Ok(Some(bytes))
    }

    fn ensure_refused(&self, image: &str) -> Result<()> {
        ensure!(self.import(image)?.is_none(), "{image} became a disk");
        Ok(())
    }

    /// Mounts an image, and runs `work` on the mount.
    fn mounted<T>(&self, image: &Path, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let dir = self.world.path("mnt-image");
        fs::create_dir_all(&dir)?;
        let mut mount = self.world.lunfs(["mount", "--host", "other", "--log"]);
        shell::output(mount.arg(self.world.path("logs/other.jsonl")).arg(image).arg(&dir))?;
        let done = work(&dir);
        shell::output(self.world.lunfs(["unmount"]).arg(&dir))?;
        done
    }
}

/// One process stores to a page through a shared mapping all the time, while another one writes
/// elsewhere in that page.
fn write_to_mapped_page(fixture: &Fixture<'_>) -> Result<()> {
    const PROGRAM: &str = "
import mmap, os, signal, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 4096)
parent, lost = os.getpid(), 0
for value in range(1, 41):
    is_storing, notify = os.pipe()
    child = os.fork()
    if child == 0:
        page = mmap.mmap(file, 4096)
        page[2048] = value
        os.write(notify, b'.')
        while os.getppid() == parent:
            for _ in range(1000):
                page[2048] ^= 1
    os.read(is_storing, 1)
    for _ in range(20):
        os.pwrite(file, bytes([value]), 7)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    os.close(is_storing)
    os.close(notify)
    lost += os.pread(file, 1, 7) != bytes([value])
sys.exit(lost and '%d of 40 writes are lost' % lost)
";
    let mut program = shell::command("python3", ["-c", PROGRAM]);
    shell::output(program.arg(fixture.host.point.join("shared"))).map(drop)
}

/// Appliances ship compressed disks inside archives, with unreliable file names.
fn import_packed(fixture: &Fixture<'_>) -> Result<()> {
    fixture.shell(
        "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized disk.raw disk1.vmdk
         gzip -1c disk1.vmdk > packed.vmdk
         gzip -1c disk.raw > CLOUD.IMG.GZ
         xz -0c disk.raw > cloud.img
         tar -cf Appliance.OVA disk1.vmdk
         tar -czf cloud.tgz disk.raw
         tar -czf vagrant.box disk.raw",
    )?;
    let disk = fs::read(fixture.images.join("disk.raw"))?;
    let images =
        ["packed.vmdk", "CLOUD.IMG.GZ", "cloud.img", "Appliance.OVA", "cloud.tgz", "vagrant.box"];
    for image in images {
        let imported = fixture.import(image)?;
        ensure!(imported.is_some(), "{image} is refused");
        ensure!(imported.as_ref() == Some(&disk), "{image} was imported with wrong contents");
    }
    Ok(())
}

/// The missing part of a truncated download must not be imported as zeroes.
fn import_truncated(fixture: &Fixture<'_>) -> Result<()> {
    for format in ["qcow2", "vmdk", "vdi"] {
        let image = format!("part.{format}");
        fixture.shell(&format!("qemu-img convert -f raw -O {format} disk.raw {image}"))?;
        let file = File::options().write(true).open(fixture.images.join(&image))?;
        file.set_len(file.metadata()?.len() * 6 / 10)?;
        fixture.ensure_refused(&image)?;
    }
    Ok(())
}

/// A web server's page instead of the download, a descriptor that an editor saved with a byte order
/// mark, and the description of an appliance.
fn import_text(fixture: &Fixture<'_>) -> Result<()> {
    let descriptor = "\u{feff}# Disk DescriptorFile\r\nversion=1\r\nCID=fffffffe\r\n\
                      parentCID=ffffffff\r\ncreateType=\"monolithicFlat\"\r\n\
                      RW 65536 FLAT \"disk.raw\" 0\r\n";
    for (image, text) in [
        ("page.qcow2", "<!DOCTYPE html>\n<html><body>Sign in to download</body></html>\n"),
        ("appliance.ovf", "<?xml version=\"1.0\"?>\n<Envelope/>\n"),
        ("edited.vmdk", descriptor),
    ] {
        fs::write(fixture.images.join(image), text)?;
        fixture.ensure_refused(image)?;
    }
    Ok(())
}

/// Restores a deleted file from a storage snapshot of the mounted volume.
fn mount_copy(fixture: &Fixture<'_>) -> Result<()> {
    let letter = fixture.host.point.join("letter");
    fs::write(&letter, "precious")?;
    File::open(&letter)?.sync_all()?;
    let copy = fixture.world.path("copy.img");
    let mut copying = shell::command("cp", ["--sparse=always"]);
    shell::run(copying.arg(fixture.world.path("volume.img")).arg(&copy))?;
    fs::remove_file(&letter)?;
    let found = fixture.mounted(&copy, |dir| Ok(fs::read(dir.join("letter"))?))?;
    ensure!(found == b"precious", "the copy lacks durable data");
    Ok(fs::remove_file(copy)?)
}

/// `cp` on XFS shares extents by default. The XFS mount is removed when the world is dropped.
fn mount_reflinks(fixture: &Fixture<'_>) -> Result<()> {
    fixture.shell("truncate -s 1G xfs.img; mkfs.xfs -q xfs.img; mkdir xfs; mount xfs.img xfs")?;
    let image = fixture.images.join("xfs/volume.img");
    shell::run(fixture.world.lunfs(["format", "--size", "256M"]).arg(&image))?;
    fixture.mounted(&image, |dir| Ok(fs::write(dir.join("letter"), "kept")?))?;
    fixture.shell("cp --reflink=always xfs/volume.img xfs/copy.img")?;
    for image in [image, fixture.images.join("xfs/copy.img")] {
        let found = fixture.mounted(&image, |dir| Ok(fs::read(dir.join("letter"))?))?;
        ensure!(found == b"kept", "{} has lost a file", image.display());
    }
    Ok(())
}
