//! `readme-commands`: the commands in the README and docs/operating.md work in a clean clone.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

use super::{Measurement, Params};
use crate::{root, shell};

/// Clones the workspace and runs the `sh` blocks of README there, in order, then the examples of
/// docs/operating.md.
///
/// `cargo xtask test` is skipped: it takes long and runs separately.
pub fn run(_: &Params) -> Result<Measurement> {
    let scratch = root().join("target/prove/readme-commands");
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    let clone = scratch.join("lunfs");
    fs::create_dir_all(&scratch)?;
    let arguments = ["clone", "--quiet", "--no-local", "."];
    shell::run(shell::command("git", arguments).arg(&clone)).context("is anything committed?")?;
    let readme = fs::read_to_string(clone.join("README.md"))?;
    let commands = commands(&readme);
    if !commands.contains("cargo run --release -- demo") {
        bail!("README has no demo command");
    }
    run_all(&clone, &commands)?;
    let examples = examples(&fs::read_to_string(clone.join("docs/operating.md"))?);
    run_all(&clone, &relocate(&examples, &scratch))?;
    fs::remove_dir_all(&scratch)?;
    let (count, more) = (commands.lines().count(), examples.lines().count());
    Ok(Measurement {
        measured: format!(
            "{count} lines of README and {more} of operating.md run in a clean clone"
        ),
        bound: "all exit with 0".into(),
        passed: true,
    })
}

fn run_all(clone: &Path, commands: &str) -> Result<()> {
    shell::run(
        shell::command("bash", ["-euxc", commands])
            .current_dir(clone)
            .env_remove("CARGO_TARGET_DIR")
            .env_remove("CARGO_MANIFEST_DIR"),
    )
}

/// The lines of all `sh` blocks.
fn commands(readme: &str) -> String {
    let mut commands = String::new();
    let mut in_block = false;
    for line in readme.lines() {
        match line {
            "```sh" => in_block = true,
            "```" => in_block = false,
            _ if in_block && !line.starts_with("cargo xtask test") => {
                commands.push_str(line);
                commands.push('\n');
            }
            _ => {}
        }
    }
    commands
}

/// The examples of docs/operating.md: the introduction, with those for disks, exports and
/// inspection inserted before its unmount.
fn examples(operating: &str) -> String {
    let section = |title: &str| {
        let (_, rest) = operating.split_once(title).unwrap_or_default();
        let lines = rest.split("\n## ").next().unwrap_or_default().lines();
        let commands = lines.filter_map(|line| line.strip_prefix("    ").filter(|l| is_lunfs(l)));
        commands.map(|line| format!("{line}\n")).collect::<String>()
    };
    let (intro, inspection) = (section("# Operating\n"), section("\n## Looking inside\n"));
    let (disks, exports) = (section("\n## Disks\n"), section("\n## Virtual machines\n"));
    let disks = format!("{DISK_SETUP}{disks}{EXPORT_SETUP}{exports}");
    match intro.find("lunfs unmount") {
        Some(at) => format!("{}{disks}{inspection}{}", &intro[..at], &intro[at..]),
        None => intro + &disks + &inspection,
    }
}

/// Whether `line` is a lunfs command without external dependencies.
fn is_lunfs(line: &str) -> bool {
    line.starts_with("lunfs ")
        && !["https://", "nbd+unix://", "| jq"].iter().any(|it| line.contains(it))
}

/// Setup that the disk examples assume.
const DISK_SETUP: &str = "lunfs disk create /mnt/ds1/log.raw --size 1G
mkdir /mnt/ds1/vms
truncate --size 64M /mnt/ds1/old.raw /mnt/ds1/vm.raw
qemu-img create -q -f qcow2 debian.qcow2 1G
";
/// Setup for the export examples; the disk examples have deleted their disk.
const EXPORT_SETUP: &str = "lunfs disk create /mnt/ds1/db.raw --size 1G
lunfs snapshot create /mnt/ds1/db.raw@monday
";

/// Redirects the examples' paths to `scratch` and unmounts on exit.
fn relocate(examples: &str, scratch: &Path) -> String {
    let (image, dir) = (scratch.join("ds1.img"), scratch.join("mnt"));
    let (image, dir) = (image.display(), dir.display());
    let commands = examples
        .replace("/srv/ds1.img", "SOURCE")
        .replace("/run/", &format!("{}/", scratch.display()))
        .replace("/mnt/ds1", "DIR")
        .replace("SOURCE", &image.to_string())
        .replace("DIR PATH", "DIR .")
        .replace("DIR", &dir.to_string());
    format!(
        "lunfs() {{ target/release/lunfs \"$@\"; }}\n\
         trap 'umount {dir} 2> /dev/null || true' EXIT\n\
         mkdir -p {dir}\n{commands}"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn inspection_examples_precede_the_unmount() {
        let operating = "# Operating\n\n    lunfs mount A B   # c\n    lunfs unmount B\n\n\
                         Text.\n\n## Other\n\n    lunfs other\n\n## Looking inside\n\n    \
                         lunfs locks DIR\n\n## Disks\n\n    lunfs disk list\n\n\
                         ## Virtual machines\n\n    lunfs exports\n";
        let examples = super::examples(operating);
        let lines: Vec<_> = examples.lines().collect();
        let expected = [
            "lunfs mount A B   # c",
            "lunfs disk create /mnt/ds1/log.raw --size 1G",
            "mkdir /mnt/ds1/vms",
            "truncate --size 64M /mnt/ds1/old.raw /mnt/ds1/vm.raw",
            "qemu-img create -q -f qcow2 debian.qcow2 1G",
            "lunfs disk list",
            "lunfs disk create /mnt/ds1/db.raw --size 1G",
            "lunfs snapshot create /mnt/ds1/db.raw@monday",
            "lunfs exports",
            "lunfs locks DIR",
            "lunfs unmount B",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn only_sh_blocks_are_commands() {
        let readme = "a\n```sh\none\ncargo xtask test   # all\n```\n```text\nno\n```\n";
        assert_eq!(super::commands(readme), "one\n");
    }
}
