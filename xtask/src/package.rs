//! `cargo xtask package`: builds the Debian package from the program and `packaging/`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::{TaskResult, root, shell, target_dir};

const PROGRAM: &str = "usr/bin/lunfs";
/// It is taken from the directory of the other.
const BACKUP: (&str, &str) = ("lunfs-backup", "usr/lib/lunfs/lunfs-backup");
const DOCUMENTS: &str = "usr/share/doc/lunfs";
const SHARED: &str = "usr/share/lunfs";

/// Where the directories of `packaging/` go. Others go below `SHARED`.
const DESTINATIONS: &[(&str, &str)] = &[
    ("etc", "etc"),
    ("systemd", "usr/lib/systemd/system"),
    ("tmpfiles", "usr/lib/tmpfiles.d"),
    ("udev", "usr/lib/udev/rules.d"),
];
const PERL_MODULES: &str = "usr/share/perl5/PVE/Storage/Custom";

/// Names under which the program does another job, and the link targets.
const LINKS: &[(&str, &str)] = &[
    ("usr/sbin/mount.lunfs", "../bin/lunfs"),
    ("usr/sbin/mount.fuse.lunfs", "../bin/lunfs"),
    ("usr/sbin/umount.lunfs", "../bin/lunfs"),
    ("usr/sbin/umount.fuse.lunfs", "../bin/lunfs"),
    ("usr/lib/systemd/system-generators/lunfs-generator", "../../../bin/lunfs"),
    (
        "usr/lib/systemd/system/timers.target.wants/lunfs-backup-watch.timer",
        "../lunfs-backup-watch.timer",
    ),
    ("usr/lib/systemd/system/timers.target.wants/lunfs-hooks.timer", "../lunfs-hooks.timer"),
    ("usr/lib/systemd/system/timers.target.wants/lunfs-pool.timer", "../lunfs-pool.timer"),
    (
        "usr/lib/systemd/system/timers.target.wants/lunfs-replicate-back.timer",
        "../lunfs-replicate-back.timer",
    ),
    ("usr/lib/systemd/system/timers.target.wants/lunfs-vms.timer", "../lunfs-vms.timer"),
    (
        "usr/lib/systemd/system/libvirt-guests.service.d/lunfs.conf",
        "/usr/share/lunfs/libvirt/libvirt-guests.conf",
    ),
    ("usr/share/man/man8/mount.fuse.lunfs.8.gz", "mount.lunfs.8.gz"),
    ("usr/share/man/man8/umount.lunfs.8.gz", "umount.fuse.lunfs.8.gz"),
];
const COMPLETIONS: &[(&str, &str)] = &[
    ("lunfs.bash", "usr/share/bash-completion/completions/lunfs"),
    ("lunfs.fish", "usr/share/fish/vendor_completions.d/lunfs.fish"),
    ("_lunfs", "usr/share/zsh/vendor-completions/_lunfs"),
];
const EMPTY_DIRECTORIES: &[&str] = &["etc/lunfs/exports.d", "etc/lunfs/hooks.d"];

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Package this build of lunfs instead of making a release build
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Debian revision, the last part of the version
    #[arg(long, default_value_t = 1)]
    revision: u32,
}

/// Builds the package under `target/package` and prints its path.
pub fn run(options: &Options) -> Result<TaskResult> {
    let binary = binary(options.binary.as_deref())?;
    let dir = target_dir().join("package");
    // So that `lunfs_*.deb` names one file.
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    println!("{}", build(&root(), &binary, options.revision, &dir)?.display());
    Ok(TaskResult::Passed)
}

/// The given program, or a new release build.
pub fn binary(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = given {
        return fs::canonicalize(path).with_context(|| path.display().to_string());
    }
    shell::run(&mut shell::cargo(["build", "--release", "--locked"]))?;
    Ok(target_dir().join("release/lunfs"))
}

/// Builds the package of the checkout `source` in `dir` and returns its path.
pub fn build(source: &Path, binary: &Path, revision: u32, dir: &Path) -> Result<PathBuf> {
    let tree = Tree(dir.join("tree"));
    if tree.0.exists() {
        fs::remove_dir_all(&tree.0)?;
    }
    shell::output(shell::command("strip", ["-o"]).arg(tree.new_path(PROGRAM)?).arg(binary))?;
    let backup = binary.with_file_name(BACKUP.0);
    shell::output(shell::command("strip", ["-o"]).arg(tree.new_path(BACKUP.1)?).arg(backup))?;
    tree.add_generated(&dir.join("generated"))?;
    tree.add_packaging(source)?;
    tree.add_documents(source)?;
    for (name, target) in LINKS {
        symlink(target, tree.new_path(name)?)?;
    }
    EMPTY_DIRECTORIES.iter().try_for_each(|name| fs::create_dir_all(tree.0.join(name)))?;
    let time = output("git", &["-C", &source.to_string_lossy(), "log", "-1", "--format=%ct"])?;
    let version = format!("{}-{revision}", tree.upstream_version(&time)?);
    let architecture = output("dpkg", &["--print-architecture"])?;
    tree.add_control(source, &version, &architecture)?;
    // Whatever the umask is.
    shell::output(shell::command("chmod", ["-R", "u=rwX,go=rX"]).arg(&tree.0))?;
    let package = dir.join(format!("lunfs_{version}_{architecture}.deb"));
    let mut dpkg = shell::command("dpkg-deb", ["--root-owner-group", "-Zgzip", "-z4", "--build"]);
    shell::output(dpkg.args([&tree.0, &package]).env("SOURCE_DATE_EPOCH", time))?;
    fs::remove_dir_all(&tree.0)?;
    Ok(package)
}

/// The files of the package.
struct Tree(PathBuf);

impl Tree {
    /// The path for a new file, whose directory is created.
    fn new_path(&self, name: impl AsRef<Path>) -> Result<PathBuf> {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().context("a file is in a directory")?)?;
        Ok(path)
    }

    /// Copies a file, or a directory with its contents.
    fn copy(&self, from: &Path, name: impl AsRef<Path>) -> Result<()> {
        let name = name.as_ref();
        if !from.is_dir() {
            fs::copy(from, self.new_path(name)?).with_context(|| from.display().to_string())?;
            return Ok(());
        }
        entries(from)?.iter().try_for_each(|(entry, path)| self.copy(path, name.join(entry)))
    }

    /// Manual pages and completions, which the program itself writes.
    fn add_generated(&self, scratch: &Path) -> Result<()> {
        shell::output(shell::command(self.0.join(PROGRAM), ["generate"]).arg(scratch))?;
        shell::output(shell::command("gzip", ["-9nrf"]).arg(scratch.join("man8")))?;
        self.copy(&scratch.join("man8"), "usr/share/man/man8")?;
        for (file, name) in COMPLETIONS {
            self.copy(&scratch.join("completions").join(file), name)?;
        }
        Ok(fs::remove_dir_all(scratch)?)
    }

    fn add_packaging(&self, source: &Path) -> Result<()> {
        for (name, path) in entries(&source.join("packaging"))? {
            match DESTINATIONS.iter().find(|(known, _)| *known == name) {
                Some((_, destination)) => self.copy(&path, destination)?,
                None if name == "debian" => {}
                None if name == "proxmox" => {
                    for (name, path) in
                        entries(&path)?.iter().filter(|(name, _)| name.ends_with(".pm"))
                    {
                        self.copy(path, format!("{PERL_MODULES}/{name}"))?;
                    }
                }
                None => self.copy(&path, format!("{SHARED}/{name}"))?,
            }
        }
        Ok(())
    }

    /// In the layout of the repository, so that their links work.
    fn add_documents(&self, source: &Path) -> Result<()> {
        for name in ["README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE", "docs"] {
            self.copy(&source.join(name), format!("{DOCUMENTS}/{name}"))?;
        }
        self.copy(&source.join("packaging/debian/copyright"), format!("{DOCUMENTS}/copyright"))
    }

    /// The program's version and commit, with the time of the last commit so that later ones sort
    /// higher. The package of 0.2.0 calls itself `0.0.0+git...`, and 0.1.0 had none.
    fn upstream_version(&self, time: &str) -> Result<String> {
        let line = shell::output(&mut shell::command(self.0.join(PROGRAM), ["--version"]))?;
        let [_, version, commit] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("the program does not name its commit: {line}");
        };
        let date = output("date", &["--utc", &format!("--date=@{time}"), "+%Y%m%d%H%M%S"])?;
        Ok(format!("{version}+git{date}.{}", commit.trim_matches(['(', ')'])))
    }

    fn add_control(&self, source: &Path, version: &str, architecture: &str) -> Result<()> {
        let run =
            |script: &str| shell::output(shell::command("sh", ["-c", script]).current_dir(&self.0));
        let sums = run("find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum")?;
        let configuration = run("find etc -type f -printf '/%p\\n' | LC_ALL=C sort")?;
        let size = run("du -sk --apparent-size . | cut -f1")?;
        let symbols = shell::output(shell::command("objdump", ["-p"]).arg(self.0.join(PROGRAM)))?;
        let templates = source.join("packaging/debian");
        let control = fs::read_to_string(templates.join("control"))?
            .replace("@VERSION@", version)
            .replace("@ARCHITECTURE@", architecture)
            .replace("@SIZE@", size.trim())
            .replace("@GLIBC@", &newest_glibc(&symbols).context("the program needs no glibc")?);
        for (name, text) in [("control", control), ("md5sums", sums), ("conffiles", configuration)]
        {
            fs::write(self.new_path(format!("DEBIAN/{name}"))?, text)?;
        }
        // The source may be that of a release before 0.5.0.
        if templates.join("triggers").exists() {
            self.copy(&templates.join("triggers"), "DEBIAN/triggers")?;
        }
        for script in ["preinst", "postinst", "prerm", "postrm"] {
            // The last release is packed from its own templates.
            if !templates.join(script).exists() {
                continue;
            }
            let name = format!("DEBIAN/{script}");
            self.copy(&templates.join(script), &name)?;
            fs::set_permissions(self.0.join(name), Permissions::from_mode(0o755))?;
        }
        Ok(())
    }
}

/// The names and paths in a directory.
fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into(), entry.path());
    entries.map(|entry| Ok(named(entry?))).collect()
}

fn output(program: &str, arguments: &[&str]) -> Result<String> {
    Ok(shell::output(&mut shell::command(program, arguments))?.trim().to_owned())
}

/// The newest symbol version of glibc in the output of `objdump -p`.
fn newest_glibc(symbols: &str) -> Option<String> {
    let minor = |word: &str| word.strip_prefix("GLIBC_2.")?.split('.').next()?.parse::<u32>().ok();
    symbols.split_whitespace().filter_map(minor).max().map(|minor| format!("2.{minor}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn glibc_versions_are_compared_as_numbers() {
        let symbols = "0x1 GLIBC_2.9\n0x2 GLIBC_2.34\n0x3 GLIBC_2.3.4\n0x4 GCC_4.2.0";
        assert_eq!(super::newest_glibc(symbols).as_deref(), Some("2.34"));
    }
}
