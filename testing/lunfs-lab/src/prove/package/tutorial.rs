//! `tutorial`: the commands of docs/tutorial.md work on Debian 12 and 13, those in the VM too.
//!
//! Indented commands run in the first terminal, except QEMU's. In a fenced block, `# ` precedes a
//! command of the first terminal and [`PROMPT`] one of a newly booted guest; the next line, if it
//! is no command, must appear in the output. The scenario differs from a reader in three ways: it
//! packages the given program, answers apt's question in advance, and does not use KVM.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xtask::{package, root};

use super::container::Container;
use super::{Bed, RELEASES, new_scratch};
use crate::prove::{Measurement, Params, TIMEOUT, wait_until, wait_within};
use crate::vm::BOOT_LIMIT;

const PROMPT: &str = "/ # ";
/// Newer versions of BusyBox show the directory as `~`.
const PROMPT_END: &str = " # ";
const SETUP: &str = r#"
echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";
      DPkg::Options { "--force-unsafe-io"; };' >/etc/apt/apt.conf.d/tutorial
apt-get update -qq
"#;

/// What a reader does.
#[derive(Debug, PartialEq, Eq)]
enum TutorialStep {
    /// Runs a command in the first terminal; its output has the text.
    Host(String, String),
    /// Runs QEMU in the second terminal.
    Boot(String),
    /// Types a command in the guest; its output has the text.
    Guest(String, String),
}

/// Follows the tutorial on each release, or on the one that `--only` names.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = package::binary(params.binary.as_deref())?;
    let steps = steps(&fs::read_to_string(root().join("docs/tutorial.md"))?);
    let scratch = new_scratch("tutorial")?;
    let mut followed = Vec::new();
    for release in RELEASES.iter().filter(|it| it.contains(params.only.as_deref().unwrap_or(""))) {
        println!("== {release}");
        let bed = Bed::new(release, &scratch.join(release), params.seed)?;
        package::build(&root(), &binary, 1, &bed.shared.join("target/package"))?;
        follow(&bed, &steps)?;
        followed.push(*release);
    }
    ensure!(!followed.is_empty(), "the releases are {RELEASES:?}");
    fs::remove_dir_all(scratch)?;
    let boots = steps.iter().filter(|step| matches!(step, TutorialStep::Boot(_))).count();
    Ok(Measurement {
        measured: format!("{} steps with {boots} boots on {}", steps.len(), followed.join(", ")),
        bound: "all commands succeed and print what the page shows".into(),
        passed: boots >= 2,
    })
}

fn steps(page: &str) -> Vec<TutorialStep> {
    let page = page.replace("\\\n", "");
    let (mut steps, mut qemu) = (Vec::new(), String::new());
    let (mut is_fenced, mut has_booted) = (false, false);
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        let is_output = |next: &&&str| !["```", "# ", PROMPT].iter().any(|it| next.starts_with(it));
        let output = lines.peek().filter(is_output).map_or(String::new(), |it| (*it).into());
        if line.starts_with("```") {
            (is_fenced, has_booted) = (!is_fenced, false);
        } else if let Some(command) = line.strip_prefix(PROMPT) {
            steps.extend((!has_booted).then(|| TutorialStep::Boot(qemu.clone())));
            steps.push(TutorialStep::Guest(command.into(), output));
            has_booted = true;
        } else if let Some(command) = line.strip_prefix("# ").filter(|_| is_fenced) {
            steps.push(TutorialStep::Host(command.into(), output));
        } else if let Some(command) = line.strip_prefix("    ").filter(|_| !is_fenced) {
            if command.starts_with("qemu-system") {
                qemu = command.replace("-accel kvm ", "");
            } else if command != "cargo xtask package" {
                steps.push(TutorialStep::Host(command.into(), String::new()));
            }
        }
    }
    steps
}

fn follow(bed: &Bed, steps: &[TutorialStep]) -> Result<()> {
    let system = bed.boot()?;
    bed.mount_device(&system, "/var/tmp")?;
    type_on_host(&system, SETUP, "")?;
    let mut vm: Option<Terminal> = None;
    for step in steps {
        println!("{step:?}");
        match step {
            TutorialStep::Host(command, wanted) => type_on_host(&system, command, wanted)?,
            TutorialStep::Boot(qemu) => {
                vm.take().map(Terminal::wait_for_exit).transpose()?;
                vm = Some(Terminal::boot(&system, qemu, bed.dir.join("guest-console"))?);
            }
            TutorialStep::Guest(command, wanted) => {
                vm.as_mut().context("no VM")?.enter(command, wanted)?;
            }
        }
    }
    vm.map(Terminal::wait_for_exit).transpose()?;
    system.power_off()
}

/// A command whose output the page shows is repeated until that appears, as after a takeover.
fn type_on_host(system: &Container, command: &str, wanted: &str) -> Result<()> {
    let mut last = String::new();
    let result = wait_until("the output that the page shows", || {
        let output = system.terminal(&format!("exec 2>&1\n{command}")).output()?;
        last = String::from_utf8_lossy(&output.stdout).into();
        ensure!(output.status.success() || !wanted.is_empty(), "{}", output.status);
        std::thread::sleep(Duration::from_millis(200));
        Ok(output.status.success() && last.contains(wanted))
    });
    result.map(drop).with_context(|| format!("{command}\n{last}"))
}

/// The second terminal, with QEMU in it. QEMU ends with the container at the latest.
struct Terminal {
    qemu: Child,
    log: PathBuf,
}

impl Terminal {
    fn boot(system: &Container, qemu: &str, log: PathBuf) -> Result<Terminal> {
        let (mut command, output) = (system.terminal(qemu), File::create(&log)?);
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        let mut terminal = Terminal { qemu: command.spawn()?, log };
        let text = terminal.read_to_prompt(0, BOOT_LIMIT)?;
        ensure!(text.contains(PROMPT_END), "QEMU has ended: {text}");
        Ok(terminal)
    }

    fn enter(&mut self, command: &str, wanted: &str) -> Result<()> {
        let start = fs::read(&self.log)?.len();
        writeln!(self.qemu.stdin.as_mut().context("stdin is piped")?, "{command}")?;
        let text = self.read_to_prompt(start, TIMEOUT)?;
        ensure!(text.contains(wanted), "{command}: no {wanted:?} in {text:?}");
        Ok(())
    }

    /// The output from byte `start` on, once it has a prompt or QEMU has ended.
    fn read_to_prompt(&mut self, start: usize, limit: Duration) -> Result<String> {
        let mut text = String::new();
        wait_within(&format!("a prompt in {}", self.log.display()), limit, || {
            std::thread::sleep(Duration::from_millis(100));
            let has_ended = self.qemu.try_wait()?.is_some();
            text = String::from_utf8_lossy(&fs::read(&self.log)?[start..]).into();
            Ok(has_ended || text.contains(PROMPT_END))
        })?;
        Ok(text)
    }

    fn wait_for_exit(mut self) -> Result<()> {
        wait_until("the end of QEMU", || Ok(self.qemu.try_wait()?.is_some())).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_of_guest_commands_boots_the_vm() {
        let page = "# Title\n    a\n    qemu-system -accel kvm \\\n-m 1\n```text\n/ # b\n/ # c\nd\n\
                    ```\n```text\n# e\nf\n    g\n```\n```text\n/ # h\n```\n";
        let boot = || TutorialStep::Boot("qemu-system -m 1".into());
        let host = |command: &str, output: &str| TutorialStep::Host(command.into(), output.into());
        let guest =
            |command: &str, output: &str| TutorialStep::Guest(command.into(), output.into());
        let [b, c, h] = [guest("b", ""), guest("c", "d"), guest("h", "")];
        assert_eq!(steps(page), [host("a", ""), boot(), b, c, host("e", "f"), boot(), h]);
    }
}
