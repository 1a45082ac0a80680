//! `readme-commands`: the commands in the README and the manual work in a clean clone.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, bail};
use xtask::{root, shell};

use super::{Measurement, Params, world};

/// Clones the workspace and runs the `sh` blocks of README there, in order, then the examples of
/// the task pages. The tutorial has its own scenario.
///
/// `cargo xtask test` is skipped: it takes long and runs separately.
/// A slice builds nothing: it runs the other commands of this checkout, with the debug programs.
pub fn run(params: &Params) -> Result<Measurement> {
    let scratch = crate::work_dir("prove")?.join("readme-commands");
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    let clone = scratch.join("lunfs");
    fs::create_dir_all(&clone)?;
    if params.is_slice {
        link_checkout(&clone)?;
    } else {
        let mut git = shell::command("git", ["clone", "--quiet", "--no-local", "."]);
        shell::run(git.arg(&clone)).context("is anything committed?")?;
    }
    let readme = fs::read_to_string(clone.join("README.md"))?;
    let commands = commands(&readme);
    if !commands.contains("cargo run -- demo") {
        bail!("README has no demo command");
    }
    let commands = commands.lines().filter(|line| !params.is_slice || !line.starts_with("cargo "));
    let commands = commands.collect::<Vec<_>>().join("\n");
    // The README's image and mount points may be in use on this machine.
    run_all(&clone, &commands.replace(" /var/tmp/", " ./").replace(" /mnt/", " ./"))?;
    let examples = examples(&clone)?;
    run_all(&clone, &relocate(&examples, &scratch))?;
    fs::remove_dir_all(&scratch)?;
    let count = commands.lines().count();
    let more = examples.lines().count();
    Ok(Measurement {
        measured: format!("{count} lines of README and {more} of the manual"),
        bound: "all exit with 0".into(),
        passed: true,
    })
}

/// Makes `dir` look like a clone after the build of the demo.
fn link_checkout(dir: &Path) -> Result<()> {
    fs::create_dir(dir.join("target"))?;
    symlink(world::build("lunfs", true)?.with_file_name(""), dir.join("target/debug"))?;
    ["README.md", "docs"]
        .iter()
        .try_for_each(|name| Ok(symlink(root().join(name), dir.join(name))?))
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

/// The sections whose examples need a mounted volume: page, heading, and the setup they assume.
const SECTIONS: &[(&str, &str, &str)] = &[
    ("disks.md", "## Commands", DISK_SETUP),
    ("vms.md", "## Exports", EXPORT_SETUP),
    ("reference/scripts.md", "## With other backup programs", ""),
    (
        "backup.md",
        "## A nightly backup",
        "export RESTIC_REPOSITORY=vms RESTIC_PASSWORD=manual\nlunfs backup init\n",
    ),
    ("backup.md", "## By hand", DIRECTORY_SETUP),
    ("disks.md", "## Directories of disks", "mkdir /mnt/ds1/pool\n"),
    ("disks.md", "## Nightly snapshots", ""),
    ("volumes.md", "## Giving space back", ""),
    ("reference/scripts.md", "# Scripts", ""),
    ("troubleshooting.md", "## Looking inside", ""),
];

fn page(clone: &Path, name: &str) -> Result<String> {
    fs::read_to_string(clone.join("docs").join(name)).with_context(|| format!("docs/{name}"))
}

/// The introduction of docs/volumes.md, with the examples of [`SECTIONS`] before its unmount.
fn examples(clone: &Path) -> Result<String> {
    let mut mounted = String::new();
    for (name, heading, setup) in SECTIONS {
        mounted.push_str(setup);
        mounted.push_str(&section(&page(clone, name)?, heading)?);
    }
    let mut examples = section(&page(clone, "volumes.md")?, "# Volumes")?;
    let unmount = examples.find("lunfs unmount").context("docs/volumes.md does not unmount")?;
    examples.insert_str(unmount, &mounted);
    Ok(examples)
}

/// The lunfs commands between `heading` and the next section.
fn section(page: &str, heading: &str) -> Result<String> {
    let rest = page.lines().skip_while(|line| *line != heading).skip(1);
    let commands = indented(rest.take_while(|line| !line.starts_with("## ")));
    if commands.is_empty() {
        bail!("the manual has no example under {heading:?}");
    }
    Ok(commands)
}

/// The indented lunfs commands among `lines`.
fn indented<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut commands = String::new();
    for command in lines.filter_map(|line| line.strip_prefix("    ")) {
        if is_lunfs(command) {
            commands.push_str(command);
            commands.push('\n');
        }
    }
    commands
}

/// Whether `line` is a lunfs command without external dependencies.
fn is_lunfs(line: &str) -> bool {
    line.starts_with("lunfs ")
        && !["https://", "nbd+unix://", "| jq", "--domain", "--save"]
            .iter()
            .any(|it| line.contains(it))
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
/// Setup for the backup of a directory.
const DIRECTORY_SETUP: &str = "mkdir /mnt/ds1/images
lunfs disk create /mnt/ds1/images/web.raw --size 1G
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
        "lunfs() {{ target/debug/lunfs \"$@\"; }}\n\
         trap 'umount {dir} 2> /dev/null || true' EXIT\n\
         mkdir -p {dir}\n{commands}"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_section_has_its_own_lunfs_commands_and_must_have_one() {
        let page = "# A\n\n    lunfs a   # c\n    ls\n\n## B\n\n    lunfs b\n\n## C\n";
        assert_eq!(super::section(page, "# A").unwrap(), "lunfs a   # c\n");
        assert_eq!(super::section(page, "## B").unwrap(), "lunfs b\n");
        assert!(super::section(page, "## C").is_err());
    }

    #[test]
    fn the_manual_has_every_section_and_its_examples_precede_the_unmount() {
        let examples = super::examples(&xtask::root()).unwrap();
        let (mounted, _) = examples.split_once("lunfs unmount").unwrap();
        assert!(mounted.contains("lunfs locks DIR"), "{examples}");
    }

    #[test]
    fn only_sh_blocks_are_commands() {
        let readme = "a\n```sh\none\ncargo xtask test   # all\n```\n```text\nno\n```\n";
        assert_eq!(super::commands(readme), "one\n");
    }
}
