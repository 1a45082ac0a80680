//! The array of a bed: `lunfs-array` on this machine, or LIO in a guest.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lunfs_array::control::Client;
use serde_json::{Value, json};

use super::guests::{ARRAY, Guest};
use super::job::Shell;
use super::{Bed, LUN_IMAGE, Layout, PATHS, Settings, build, processes, setup};
use crate::prove::{wait_until, wait_within};
use crate::shell;

const CONTROL_SOCKET: &str = "array.sock";
const COMMAND_LOG: &str = "array.jsonl";
const DUMP_LIMIT: Duration = Duration::from_secs(30);

/// LIO serialises compare-and-writes with a semaphore. The probe records each one that finds its
/// count, the second word, above 1. No other semaphore of this guest gets that high.
const WATCH_LIO: &str = "dmesg -n 5
    echo 1 > /proc/sys/kernel/unknown_nmi_panic
    mount -t tracefs tracefs /sys/kernel/tracing
    cd /sys/kernel/tracing
    echo 'p:overlap down_interruptible count=+4(%di):u32' > kprobe_events
    echo 'count > 1' > events/kprobes/overlap/filter
    echo 1 > events/kprobes/overlap/enable";

impl Bed {
    /// Injects faults into `lunfs-array` and reads its state. `None` if the array is LIO.
    pub fn own_array(&self) -> Option<Client> {
        (self.layout == Layout::Own).then(|| Client::new(self.path(CONTROL_SOCKET)))
    }

    /// Runs commands in the guest that has LIO.
    pub fn lio_guest(&self) -> Result<Shell<'_>> {
        ensure!(self.layout != Layout::Own, "this bed's array is not a guest");
        Ok(Shell { bed: self, name: ARRAY.into() })
    }

    /// The command log of `lunfs-array`, or the kernel log of LIO.
    pub fn array_log(&self) -> Result<String> {
        match self.layout {
            Layout::Own => fs::read_to_string(self.path(COMMAND_LOG)).context(COMMAND_LOG),
            Layout::Lio | Layout::Solo => self.lio_guest()?.check("dmesg"),
        }
    }

    /// The console of LIO's guest, which has the warnings of its kernel.
    pub fn lio_console(&self) -> String {
        Guest::new(self, ARRAY).console()
    }

    /// The evidence that LIO lets compare-and-writes overlap, if it does.
    pub fn lio_overlap(&self) -> Result<Option<String>> {
        if self.layout != Layout::Lio {
            return Ok(None);
        }
        let trace = self.lio_guest()?.check("head -n 50 /sys/kernel/tracing/trace")?;
        let count = trace.lines().find_map(|line| line.split_once(" count="));
        let has_warned = self.lio_console().contains("compare_and_write_callback");
        Ok(match (has_warned, count) {
            (true, _) => Some("it has refused one".into()),
            (false, Some((_, count))) => Some(format!("its semaphore admits {count}")),
            (false, None) => None,
        })
    }

    /// Prints the stacks of LIO's threads on its console, as far as its guest still reacts. The
    /// guest panics at the end, which prints the stack of the running thread.
    pub fn dump_lio_stacks(&self) {
        let script = "dmesg -n 7; echo t > /proc/sysrq-trigger";
        let _ = self.lio_guest().and_then(|guest| guest.run(script, DUMP_LIMIT));
        let guest = Guest::new(self, ARRAY);
        let _ = guest.qmp("inject-nmi", json!({}));
        let _ = wait_within("the panic of LIO's guest", DUMP_LIMIT, || Ok(!guest.exists()));
    }

    /// Starts the array. Machines can be powered on afterwards.
    pub(super) fn start_array(&self, settings: &Settings) -> Result<()> {
        match self.layout {
            Layout::Own => self.start_own_array(settings),
            Layout::Lio => Guest::new(self, ARRAY).start_lio(),
            Layout::Solo => Guest::new(self, ARRAY).start_solo(),
        }
    }

    /// Waits for LIO's guest, if any, and exports the LUN. Machines can connect afterwards.
    pub(super) fn configure_lio(&self, settings: &Settings) -> Result<()> {
        if self.layout == Layout::Own {
            return Ok(());
        }
        Guest::new(self, ARRAY).wait_for_agent()?;
        let guest = self.lio_guest()?;
        guest.check(&setup::lio(settings))?;
        if self.layout == Layout::Lio {
            guest.check(WATCH_LIO)?;
        } else {
            guest.check(&setup::solo_common())?;
            // One at a time: concurrent runs of iscsiadm race for their database.
            for number in 1..=self.machines {
                guest.check(&setup::solo_login(number))?;
            }
        }
        Ok(())
    }

    /// The array's TCP port on each path.
    pub(super) fn portal_ports(&self) -> Result<[u16; 2]> {
        if self.layout != Layout::Own {
            return Ok([setup::ISCSI_PORT; 2]);
        }
        let output = processes::output(&self.dir, ARRAY);
        let mut ready: Value = serde_json::from_str(output.lines().next().unwrap_or_default())?;
        Ok(serde_json::from_value(ready["ports"].take())?)
    }

    fn start_own_array(&self, settings: &Settings) -> Result<()> {
        let mut array = shell::command(build("lunfs-array")?, ["serve", LUN_IMAGE]);
        array
            .args(["--name", setup::TARGET, "--control", CONTROL_SOCKET, "--log", COMMAND_LOG])
            .args(PATHS.iter().flat_map(|_| ["--portal", "0"]))
            .args((!settings.has_reservations).then_some("--no-reservations"))
            .args(&settings.array_options);
        processes::spawn(&self.dir, ARRAY, &mut array)?;
        let is_ready = || {
            let exists = processes::exists(&self.dir, ARRAY);
            ensure!(exists, "{}", processes::output(&self.dir, ARRAY).trim());
            Ok(self.portal_ports().is_ok())
        };
        wait_until("lunfs-array", is_ready).map(drop)
    }
}
