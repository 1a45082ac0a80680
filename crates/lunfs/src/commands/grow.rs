//! `lunfs grow`: extends a volume over a larger device or image, mounted or not.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::reply::Grown;
use lunfs_api::watch::Status;
use lunfs_api::{ErrorKind, request};
use lunfs_client::failure::{is_reply, require};
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_client::volume;
use lunfs_core::grow_unmounted;
use lunfs_format::BLOCK;
use lunfs_paths::resolve;
use lunfs_rules::advice;
use lunfs_sys::Mount;
use lunfs_sys::text::decode;

use crate::source::reader::Reader;
use crate::source::unmounted;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point on any host; or image file or block device, if no other machine has it mounted
    #[arg(value_name = "MOUNTPOINT|DEVICE")]
    path: PathBuf,
    /// New size, such as 4T. An image file is extended to it [default: all of the device]
    #[arg(long)]
    size: Option<Size>,
    /// How long to wait for machines that have not rescanned
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = time::parse)]
    timeout: Duration,
    /// For an unmounted volume: confirm that the machines of silent hosts were powered off or
    /// rebooted. Also takes the LUN from any other software that has reserved it
    #[arg(long)]
    others_are_gone: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Grows the volume if there is room. It can be repeated after an interruption.
pub fn run(options: &Options) -> Result<ExitCode> {
    let shown = shown(&options.path);
    let grown = grow(options).with_context(|| format!("cannot grow {shown}"))?;
    let size = Size(grown.properties.volume_blocks * BLOCK as u64);
    if options.json {
        out::json(grown);
    } else if grown.changed {
        outln!("{shown} has grown to {size}");
    } else {
        outln!("{shown} has {size}, and no room to grow; nothing was changed");
        if options.size.is_none() {
            outln!("after extending the LUN: {}", how_to_rescan(&grown.properties.source, &[]));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn grow(options: &Options) -> Result<Grown> {
    let size = options.size.map(|Size(size)| size);
    let path = &resolve::point(&options.path)?;
    let Some(mount) = volume::mount_of(path)? else {
        extend_image(path, size)?;
        let (changed, properties) = unmounted::change(path, async |env, identity| {
            grow_unmounted(env, size, identity, options.others_are_gone).await
        })?;
        return Ok(Grown { changed, properties });
    };
    if size.is_some() && !mount.is_read_only() {
        let properties = location::call(&mount, request::Info)?.properties;
        extend_image(Path::new(&decode(&properties.source)), size)?;
    }
    wait_and_grow(&mount, size, options.timeout)
}

/// Extends the image of a volume to `size`. Does nothing to a device.
fn extend_image(source: &Path, size: Option<u64>) -> Result<()> {
    let is_shorter =
        |size: &u64| fs::metadata(source).is_ok_and(|stats| stats.is_file() && stats.len() < *size);
    let Some(size) = size.filter(is_shorter) else { return Ok(()) };
    let superblock = Reader::open(source)?.superblock().clone();
    // Zeroes would hide that the image has lost its end.
    require!(
        fs::metadata(source)?.len() / BLOCK as u64 >= superblock.volume_blocks,
        Invalid,
        "the image is shorter than its volume; nothing was changed. Restore it"
    );
    lunfs_core::ensure_may_grow(&superblock)?;
    superblock.grown(size / BLOCK as u64)?;
    lengthen(source, size).with_context(|| format!("cannot extend {}", shown(source)))
}

/// Never shortens the image: another command may have grown the volume further since the checks.
fn lengthen(path: &Path, size: u64) -> std::io::Result<()> {
    let image = File::options().write(true).open(path)?;
    if image.metadata()?.len() < size {
        image.set_len(size)?;
    }
    // Durable before a superblock names the size.
    image.sync_all()
}

fn wait_and_grow(mount: &Mount, size: Option<u64>, timeout: Duration) -> Result<Grown> {
    let began = Instant::now();
    let mut told = String::new();
    loop {
        match volume::change(mount, request::Grow { size }) {
            Err(e) if is_reply(&e, &ErrorKind::Busy) => {
                let why = format!("{e:#}");
                require!(
                    began.elapsed() < timeout,
                    Failed,
                    "{why}. Nothing was changed; `lunfs status` has the commands"
                );
                if why != told {
                    errln!("waiting: {why}");
                    told = why;
                }
                std::thread::sleep(Duration::from_millis(200));
            }
            result => return result,
        }
    }
}

/// What makes a machine see the new size of `source`. `paths`: its disks, if they are known.
fn how_to_rescan(source: &str, paths: &[&str]) -> String {
    let disks = match (paths, source.strip_prefix("/dev/")) {
        ([], Some(name)) if !name.starts_with("mapper/") && !name.starts_with("dm-") => vec![name],
        ([], _) => vec!["DISK"],
        _ => paths.to_vec(),
    };
    let files = Vec::from_iter(disks.iter().map(|disk| format!("/sys/block/{disk}/device/rescan")));
    let scsi = advice!("echo 1 | tee").with_words(&files).to_string();
    match source.strip_prefix("/dev/") {
        None => "for an image, use `lunfs grow --size`".into(),
        Some(name) if name.starts_with("loop") => {
            advice!("losetup --set-capacity {}", source).to_string()
        }
        Some(name) if name.starts_with("nvme") => {
            "`nvme ns-rescan /dev/nvmeN` for each controller".into()
        }
        Some(name) if name.starts_with("mapper/") || name.starts_with("dm-") => {
            let map = name.trim_start_matches("mapper/");
            format!(
                "{scsi} for all paths, then {multipathd}",
                multipathd = advice!("multipathd resize map {}", map)
            )
        }
        Some(_) => scsi,
    }
}

/// The lines of `status` about a device that has room.
pub fn advice(point: &str, source: &str, watch: &Status) -> Vec<String> {
    if watch.room == 0 {
        return Vec::new();
    }
    let mut lines = vec![format!(
        "the device has {} more: run {grow}",
        Size(watch.room),
        grow = advice!("lunfs grow {}", point)
    )];
    let own: Vec<&str> = watch.paths.iter().map(|path| path.device.as_str()).collect();
    for host in watch.hosts_before_growth() {
        let size = Size(host.device_size.unwrap_or(0));
        let how = how_to_rescan(source, if host.is_self { &own } else { &[] });
        lines.push(format!(
            "but first: host {:?} still sees {size}; on its machine, with the names there: {how}",
            host.name
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use lunfs_api::reply::HostState;
    use lunfs_api::watch::{Host, Path};

    use super::*;

    #[test]
    fn an_image_that_has_grown_further_meanwhile_is_not_cut() {
        let path = std::env::temp_dir().join(format!("lunfs-grow-{}", std::process::id()));
        fs::write(&path, []).unwrap();
        let lengths = [8192, 4096].map(|size| {
            lengthen(&path, size).unwrap();
            fs::metadata(&path).unwrap().len()
        });
        fs::remove_file(path).unwrap();
        assert_eq!(lengths, [8192, 8192]);
    }

    #[test]
    fn status_names_each_host_that_keeps_a_volume_from_growing() {
        let host = |name: &str, state, gibibytes: Option<u64>| Host {
            name: name.into(),
            state,
            is_self: name == "own",
            device_size: gibibytes.map(|size| size << 30),
            ..Host::default()
        };
        let watch = Status {
            room: 2 << 30,
            hosts: vec![
                host("own", HostState::Live, Some(1)),
                host("ready", HostState::Live, Some(3)),
                host("dead", HostState::Dead, Some(1)),
            ],
            paths: ["sdb", "sdc"]
                .map(|name| Path { device: name.into(), ..Path::default() })
                .into(),
            ..Status::default()
        };
        let [room, own] = advice("/mnt/ds1", "/dev/mapper/ds1", &watch).try_into().unwrap();
        assert!(room.contains("2 GiB more"), "{room}");
        assert!(own.contains("sdb/device/rescan /sys/block/sdc/") && own.contains("map ds1`"));
    }
}
