//! The first steps of init in a guest.

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::mount::MountFlags;

use super::GUEST_PREFIX;

/// Prints a line for the program that started the VM.
pub fn report(what: &str) {
    println!("{GUEST_PREFIX}{what}");
}

/// Fails unless this process is init, so that a mistyped command cannot touch a real machine.
pub fn ensure_init() -> Result<()> {
    ensure!(std::process::id() == 1, "this command runs only as init of a guest");
    Ok(())
}

/// Mounts the kernel's file systems and loads the modules of the initramfs.
pub fn set_up() -> Result<()> {
    for (kind, dir) in [("devtmpfs", "/dev"), ("proc", "/proc"), ("sysfs", "/sys")] {
        rustix::mount::mount(kind, dir, kind, MountFlags::empty(), None)
            .with_context(|| format!("mount {dir}"))?;
    }
    let entries = fs::read_dir("/modules")?.map(|entry| Ok(entry?.path()));
    let mut modules = entries.collect::<Result<Vec<_>>>()?;
    modules.sort();
    for module in modules {
        match rustix::system::finit_module(File::open(&module)?, c"", 0) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error).context(module.display().to_string()),
        }
    }
    Ok(())
}
