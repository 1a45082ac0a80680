//! The first steps of init in a guest.

use std::ffi::CString;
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
    let command_line = fs::read_to_string("/proc/cmdline")?;
    for module in modules {
        let file = module.file_stem().unwrap_or_default().to_string_lossy();
        let name = file.split_once('-').map_or(&*file, |(_order, name)| name);
        let parameters = CString::new(parameters(&command_line, name))?;
        match rustix::system::finit_module(File::open(&module)?, &parameters, 0) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error).context(module.display().to_string()),
        }
    }
    Ok(())
}

/// The kernel leaves it to the loader to pass `MODULE.NAME=VALUE` on to a module.
fn parameters(command_line: &str, module: &str) -> String {
    let words = command_line.split_whitespace();
    let own = words.filter_map(|word| word.strip_prefix(module)?.strip_prefix('.'));
    own.collect::<Vec<_>>().join(" ")
}
