//! The guests' kernels: Debian's, unpacked from their packages without installing them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use xtask::packages::{self, Lists};
use xtask::shell;

const BACKPORTS: &str = "trixie-backports";

/// Which kernel a guest runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Release {
    /// The cloud kernel of this machine's Debian release
    Stable,
    /// The kernel of trixie-backports, with ALUA and with reservations in its NVMe target
    Backports,
}

/// A kernel and the modules for it.
pub struct Kernel {
    /// The kernel image.
    pub image: PathBuf,
    module_files: Vec<PathBuf>,
}

/// A kernel module, decompressed.
pub struct Module {
    /// Its name, with underscores.
    pub name: String,
    /// The object file.
    pub bytes: Vec<u8>,
}

/// The kernel, downloaded once.
pub fn get(release: Release) -> Result<Kernel> {
    ensure!(std::env::consts::ARCH == "x86_64", "the guest runs on x86_64 only");
    let dir = match release {
        Release::Stable => packages::unpack("guest-kernel", || {
            newest_packages(&Lists::default(), "linux-image-cloud-amd64")
        }),
        Release::Backports => packages::unpack_from(&[BACKPORTS], "backports-kernel", |lists| {
            newest_packages(lists, "linux-image-amd64")
        }),
    }?;
    let found = shell::output(shell::command("find", [&dir]).args(["-type", "f"]))?;
    let files: Vec<_> = found.lines().map(PathBuf::from).collect();
    let image = files.iter().find(|path| file_name(path).starts_with("vmlinuz"));
    let image = image.with_context(|| format!("no kernel in {}", dir.display()))?.clone();
    Ok(Kernel { image, module_files: files })
}

/// The packages of the kernel on which `meta_package` depends. Newer ones are split.
fn newest_packages(lists: &Lists, meta_package: &str) -> Result<Vec<String>> {
    let image = lists.dependencies(meta_package, &["linux-image-"])?.pop();
    let image = image.with_context(|| format!("{meta_package} names no kernel"))?;
    let parts = lists.dependencies(&image, &["linux-binary-", "linux-modules-"])?;
    Ok(if parts.is_empty() { vec![image] } else { parts })
}

impl Kernel {
    /// The named modules, each after its dependencies. Those missing from the package are built in.
    pub fn modules(&self, names: &[&str]) -> Result<Vec<Module>> {
        let mut modules = Vec::new();
        names.iter().try_for_each(|name| self.add_module(name, &mut modules))?;
        Ok(modules)
    }

    fn add_module(&self, name: &str, modules: &mut Vec<Module>) -> Result<()> {
        let name = name.replace('-', "_");
        if modules.iter().any(|module| module.name == name) {
            return Ok(());
        }
        let is_named = |path: &&PathBuf| {
            file_name(path).split_once(".ko").is_some_and(|(of, _)| of.replace('-', "_") == name)
        };
        let Some(path) = self.module_files.iter().find(is_named) else { return Ok(()) };
        let bytes = read_module(path)?;
        dependencies(&bytes).iter().try_for_each(|needed| self.add_module(needed, modules))?;
        modules.push(Module { name, bytes });
        Ok(())
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(std::ffi::OsStr::to_str).unwrap_or_default()
}

/// Reads a module, decompressing it if necessary.
fn read_module(module: &Path) -> Result<Vec<u8>> {
    if module.extension().is_some_and(|extension| extension == "xz") {
        let unpacked = shell::command("xz", ["-dc"]).arg(module).output().context("xz")?;
        ensure!(unpacked.status.success(), "xz cannot read {}", module.display());
        return Ok(unpacked.stdout);
    }
    fs::read(module).with_context(|| module.display().to_string())
}

/// The `depends=` entry of a module's `.modinfo` section.
fn dependencies(module: &[u8]) -> Vec<String> {
    let entry = module.split(|byte| *byte == 0).find_map(|text| text.strip_prefix(b"depends="));
    let names = String::from_utf8_lossy(entry.unwrap_or_default());
    names.split(',').filter(|name| !name.is_empty()).map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_read_from_the_module() {
        assert_eq!(dependencies(b"license=GPL\0depends=dm-mod,scsi_mod\0"), ["dm-mod", "scsi_mod"]);
        assert!(dependencies(b"license=GPL\0depends=\0name=a\0").is_empty());
    }
}
