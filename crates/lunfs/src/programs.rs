//! The programs that are links to this one: the helpers of mount(8) and umount(8), and the
//! generator for systemd.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser as _;
use lunfs_client::terminal::out::errln;

use crate::commands::{mount, unmount};
use crate::systemd;

/// The exit code of mount(8) and umount(8) for a failure.
const MOUNT_FAILURE: u8 = 32;

/// Runs the program that this process is named after. `None`: it is `lunfs` itself.
pub fn run_by_name() -> Option<ExitCode> {
    let path = PathBuf::from(std::env::args_os().next()?);
    let result = match path.file_name()?.to_str()? {
        "mount.lunfs" | "mount.fuse.lunfs" => {
            mount::external::run(&mount::external::Options::parse())
        }
        "umount.lunfs" | "umount.fuse.lunfs" => {
            unmount::external::run(&unmount::external::Options::parse())
        }
        "lunfs-generator" => systemd::generator::run(),
        _ => return None,
    };
    let has_succeeded = result.inspect_err(|e| errln!("{e:#}")).ok() == Some(ExitCode::SUCCESS);
    Some(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::from(MOUNT_FAILURE) })
}
