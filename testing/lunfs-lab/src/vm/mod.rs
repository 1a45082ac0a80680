//! What all guests share: QEMU's command line, the kernel, the initramfs and the start of init.
//!
//! KVM is not used: it is not always available, and killing or pausing a VM has the same effect
//! under emulation. Every guest runs the lab as `/init` and reports on its serial console.

pub mod early;
pub mod initramfs;
pub mod kernel;
pub mod qmp;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use xtask::tools;

/// Under emulation on a loaded machine a boot takes a while.
pub const BOOT_LIMIT: Duration = Duration::from_secs(600);
/// Prefix of the lines that init prints.
pub const GUEST_PREFIX: &str = "guest: ";

/// Hardening and self-tests only cost time here, and the timer check fails on a loaded machine.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 mitigations=off init_on_alloc=0 \
                              cryptomgr.notests no_timer_check audit=0 \
                              norandmaps rodata=off ipv6.disable=1";
/// Saves seconds of each boot.
pub const NO_TRACING: &str = "initcall_blacklist=tracer_init_tracefs,trace_eval_init";

/// The boot images of a VM.
pub struct Boot {
    /// The kernel.
    pub kernel: PathBuf,
    /// The initramfs.
    pub initramfs: PathBuf,
}

impl Boot {
    /// The command for a VM without devices. `options` are for its kernel, `init` for its `/init`.
    pub fn qemu(&self, memory: &str, options: &str, init: &str) -> Command {
        self.qemu_with(tools::qemu_system(), memory, options, init)
    }

    /// The same with another emulator.
    pub fn qemu_with(&self, mut qemu: Command, memory: &str, options: &str, init: &str) -> Command {
        let line = format!("{KERNEL_OPTIONS} {options} {} -- {init}", clock_option());
        qemu.args(["-m", memory, "-nodefaults", "-display", "none", "-no-reboot"])
            .args(["-append", &line, "-kernel"])
            .arg(&self.kernel)
            .arg("-initrd")
            .arg(&self.initramfs)
            .stdin(Stdio::null());
        qemu
    }
}

/// A guest that calibrates its clock while this machine is loaded can be off by a factor of 20. Its
/// time stamp counter is this machine's, so it is told that frequency instead.
fn clock_option() -> String {
    let khz = fs::read_to_string("/proc/cpuinfo").ok().and_then(|cpus| counter_khz(&cpus));
    khz.map_or("clocksource=acpi_pm".into(), |khz| format!("tsc=reliable tsc_early_khz={khz}"))
}

/// On x86, BogoMIPS are twice the counter's frequency in MHz; `cpu MHz` varies with the load.
fn counter_khz(cpuinfo: &str) -> Option<u64> {
    let (_, value) = cpuinfo.lines().find(|line| line.starts_with("bogomips"))?.split_once(':')?;
    Some((value.trim().parse::<f64>().ok()? * 500.0).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counter_frequency_follows_from_bogomips() {
        assert_eq!(counter_khz("cpu MHz\t\t: 800.0\nbogomips\t: 3990.62\n"), Some(1_995_310));
        assert_eq!(counter_khz("cpu MHz\t\t: 800.0\n"), None);
    }
}
