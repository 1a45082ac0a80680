//! Installs the external tools that tests need.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{apt, packages, root, shell};

/// A program and the Debian package that has it.
const DEBIAN: &[(&str, &str)] = &[
    ("git", "git"),
    ("python3", "python3"),
    ("prove", "perl"),
    ("tar", "tar"),
    ("rsync", "rsync"),
    ("getfattr", "attr"),
    ("losetup", "mount"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("flock", "util-linux"),
    ("sha256sum", "coreutils"),
    ("xz", "xz-utils"),
    ("zstd", "zstd"),
    ("bzip2", "bzip2"),
    ("zip", "zip"),
    ("qemu-io", "qemu-utils"),
    ("nbdinfo", "libnbd-bin"),
    ("nbdkit", "nbdkit"),
    ("script", "bsdutils"),
    ("restic", "restic"),
    ("rclone", "rclone"),
    ("openssl", "openssl"),
    ("logrotate", "logrotate"),
    ("strace", "strace"),
    ("faketime", "faketime"),
    ("pkill", "procps"),
];

/// The emulator and its package.
const EMULATOR: (&str, &str) = ("qemu-system-x86_64", "qemu-system-x86");
/// The directory of QEMU 10 on Debian 12, and the suites that it comes from.
const QEMU_10: (&str, &[&str]) = ("qemu-10", &["bookworm-backports", "bookworm"]);
/// Where the packages of the emulator keep firmware.
const FIRMWARE: [&str; 3] = ["usr/share/qemu", "usr/share/seabios", "usr/lib/ipxe/qemu"];

/// Needed only by scenarios with QEMU.
const QEMU: &[(&str, &str)] = &[
    ("qemu-img", "qemu-utils"),
    ("qemu-io", "qemu-utils"),
    ("mke2fs", "e2fsprogs"),
    ("e2fsck", "e2fsprogs"),
    ("xz", "xz-utils"),
];

/// Needed by the NBD scenario.
const NBD: &[(&str, &str)] = &[
    ("nbdinfo", "libnbd-bin"),
    ("nbdcopy", "libnbd-bin"),
    ("nbdsh", "python3-libnbd"),
    ("qemu-img", "qemu-utils"),
];

/// Needed to benchmark exports against QEMU's.
const FIO: &[(&str, &str)] =
    &[("fio", "fio"), ("qemu-img", "qemu-utils"), ("qemu-storage-daemon", "qemu-utils")];

/// Tools that come prebuilt from the Python package index, pinned.
const WHEELS: &[(&str, &str)] = &[("typos", "1.52.0"), ("cargo-deny", "0.14.2")];

/// Programs that come from crates.io, pinned.
const CRATES: &[(&str, &str)] = &[("pjdfstest", "0.2.2"), ("fsx", "0.3.2"), (NEXTEST, "0.9.132")];

/// The test runner.
const NEXTEST: &str = "cargo-nextest";

/// A header needed to build the suites, and its Debian package.
const SUITES: (&str, &str) = ("/usr/include/sys/acl.h", "libacl1-dev");

/// Installs missing packages, or fails with a list of them if that is not possible.
pub fn install() -> Result<String> {
    // Debian's restic cannot repair, and its rclone serves no S3.
    conda_environment("restic", &["restic>=0.17", "rclone>=1.65"])?;
    let summary = install_packages(&missing_packages(DEBIAN))?;
    if can_install() {
        // Its installation would start an iSCSI target on this machine.
        packages::unpack("tgt", || packages::with_dependencies(&["tgt"]))?;
    }
    Ok(summary)
}

/// The directory under `target/tools` with these packages of conda-forge; none without micromamba.
fn conda_environment(name: &str, wanted: &[&str]) -> Result<Option<PathBuf>> {
    let dir = packages::dir(name);
    if !dir.join("bin").join(name).exists() {
        if !shell::exists("micromamba") {
            return Ok(None);
        }
        let mut create = shell::command("micromamba", ["create", "--yes", "--quiet"]);
        shell::run(create.args(["-c", "conda-forge"]).args(wanted).arg("--prefix").arg(&dir))?;
    }
    Ok(Some(dir))
}

/// Downloads everything that the tests need.
pub fn install_for_tests() -> Result<String> {
    let summary = install()?;
    nextest()?;
    shell::run(&mut shell::cargo(["fetch", "--quiet", "--locked"]))?;
    Ok(summary)
}

/// Downloads the linters that do not come with Rust.
pub fn install_for_lints() -> Result<String> {
    let summary = install_packages(&missing_packages(&[("shellcheck", "shellcheck")]))?;
    WHEELS.iter().try_for_each(|(name, _)| wheel(name).map(drop))?;
    Ok(summary)
}

/// Path of nextest: this machine's, a prebuilt one from conda-forge, or else one built from source.
pub fn nextest() -> Result<PathBuf> {
    if shell::exists(NEXTEST) {
        return Ok(NEXTEST.into());
    }
    if let Some(dir) = conda_environment(NEXTEST, &["cargo-nextest>=0.9.100"])? {
        return Ok(dir.join("bin").join(NEXTEST));
    }
    println!("{NEXTEST} is missing; it is built once, which takes several minutes");
    crate_binary(NEXTEST)
}

/// Repeats an installation that fails, as mirrors do at times. Tests are never repeated.
pub fn with_retries<T>(install: impl Fn() -> Result<T>) -> Result<T> {
    for seconds in [2, 15] {
        match install() {
            Err(error) => println!("{error:#}\ntrying again in {seconds} s"),
            installed => return installed,
        }
        std::thread::sleep(std::time::Duration::from_secs(seconds));
    }
    install()
}

/// Installs the tools for QEMU scenarios.
pub fn install_qemu() -> Result<String> {
    let summary = install_packages(&missing_packages(QEMU))?;
    install_emulator()?;
    Ok(summary)
}

/// Installs the emulator, or unpacks it if it conflicts with an installed package, such as a newer
/// qemu-utils.
pub fn install_emulator() -> Result<()> {
    let (program, package) = EMULATOR;
    if shell::exists(program) || packages::dir(package).exists() {
        return Ok(());
    }
    packages::update_lists().with_context(|| format!("missing: {package}"))?;
    if packages::conflict(&[package])? {
        packages::unpack(package, || packages::with_dependencies(&[package])).map(drop)
    } else {
        install_packages(&[package]).map(drop)
    }
}

/// Provides [`qemu_system_10`]. Under emulation, QEMU 7.2 loses guest memory in a migration.
pub fn install_emulator_10() -> Result<()> {
    install_emulator()?;
    if major_version(qemu_system())? < 10 {
        let (name, suites) = QEMU_10;
        packages::unpack_from(suites, name, |lists| lists.with_dependencies(&[EMULATOR.1]))?;
    }
    let version = major_version(qemu_system_10())?;
    ensure!(version >= 10, "QEMU has version {version}; install version 10 or later");
    Ok(())
}

fn major_version(mut qemu: Command) -> Result<u32> {
    let text = shell::output(qemu.arg("--version"))?;
    let number = text.split_once("version ").and_then(|(_, rest)| rest.split('.').next());
    number.and_then(|number| number.parse().ok()).with_context(|| format!("no version: {text}"))
}

/// A command for the emulator, without KVM.
pub fn qemu_system() -> Command {
    let (program, package) = EMULATOR;
    if shell::exists(program) {
        return shell::command(program, ["-accel", "tcg"]);
    }
    unpacked_emulator(&packages::dir(package))
}

/// Like [`qemu_system`], of version 10 or later.
pub fn qemu_system_10() -> Command {
    let dir = packages::dir(QEMU_10.0);
    if dir.exists() { unpacked_emulator(&dir) } else { qemu_system() }
}

/// The directory below which [`qemu_system_10`] has its files.
pub fn qemu_10_root() -> PathBuf {
    let is_unpacked = !shell::exists(EMULATOR.0);
    match packages::dir(QEMU_10.0) {
        dir if dir.exists() => dir,
        _ if is_unpacked => packages::dir(EMULATOR.1),
        _ => "/".into(),
    }
}

fn unpacked_emulator(dir: &Path) -> Command {
    let mut qemu = shell::command(dir.join("usr/bin").join(EMULATOR.0), ["-accel", "tcg"]);
    qemu.env("LD_LIBRARY_PATH", packages::library_path(dir))
        .env("QEMU_MODULE_DIR", dir.join("usr/lib/x86_64-linux-gnu/qemu"));
    for firmware in FIRMWARE {
        qemu.arg("-L").arg(dir.join(firmware));
    }
    qemu
}

/// Path of `prometheus` or `promtool`. Unpacked, since an installation would start a server.
pub fn prometheus(program: &str) -> Result<PathBuf> {
    if shell::exists(program) {
        return Ok(program.into());
    }
    let dir = packages::unpack("prometheus", || packages::with_dependencies(&["prometheus"]))?;
    Ok(dir.join("usr/bin").join(program))
}

/// Path of Chromium and its `LD_LIBRARY_PATH`. It is unpacked if it is not installed.
pub fn chromium() -> Result<(PathBuf, std::ffi::OsString)> {
    if shell::exists("chromium") {
        return Ok(("chromium".into(), Default::default()));
    }
    // A machine without any font would show no text.
    install_packages(&missing_packages(&[("fc-list", "fontconfig")]))?;
    let dir = packages::unpack("chromium", || packages::with_dependencies(&["chromium"]))?;
    let mut libraries = packages::library_path(&dir);
    libraries.push(":");
    libraries.push(dir.join("usr/lib/x86_64-linux-gnu/pulseaudio"));
    Ok((dir.join("usr/lib/chromium/chromium"), libraries))
}

/// Installs the firmware and the TPM of a UEFI guest.
pub fn install_uefi_and_tpm() -> Result<String> {
    let mut packages = missing_packages(&[("swtpm", "swtpm"), ("swtpm_setup", "swtpm-tools")]);
    packages.extend((!Path::new("/usr/share/OVMF").exists()).then_some("ovmf"));
    install_packages(&packages)
}

/// Installs what makes a bootable disk, and validates its domain.
pub fn install_boot_loader() -> Result<String> {
    install_packages(&missing_packages(&[
        ("syslinux", "syslinux"),
        ("mcopy", "mtools"),
        ("busybox", "busybox"),
        ("xmllint", "libxml2-utils"),
    ]))
}

/// Installs the tools that make a disk with Debian.
pub fn install_bootstrap() -> Result<String> {
    install_packages(&missing_packages(&[("debootstrap", "debootstrap"), ("sfdisk", "fdisk")]))
}

/// Installs the NBD clients.
pub fn install_nbd() -> Result<String> {
    install_packages(&missing_packages(NBD))
}

/// Installs the benchmark tools.
pub fn install_fio() -> Result<String> {
    install_packages(&missing_packages(FIO))
}

/// Installs the baseline and the tools of the file benchmark.
pub fn install_file_benchmark() -> Result<String> {
    install_packages(&missing_packages(&[("bindfs", "bindfs"), ("git", "git"), ("tar", "tar")]))
}

/// Installs the baseline of the disk benchmark.
pub fn install_disk_benchmark() -> Result<String> {
    install_packages(&missing_packages(&[("qemu-storage-daemon", "qemu-utils")]))
}

/// Builds and installs the file system test suites.
pub fn install_suites() -> Result<String> {
    let (header, package) = SUITES;
    let missing = if PathBuf::from(header).exists() { vec![] } else { vec![package] };
    let summary = install_packages(&missing)?;
    ["pjdfstest", "fsx"].into_iter().try_for_each(|name| crate_binary(name).map(drop))?;
    Ok(summary)
}

fn missing_packages(programs: &[(&str, &'static str)]) -> Vec<&'static str> {
    let mut packages: Vec<_> =
        programs.iter().filter(|(program, _)| !shell::exists(program)).map(|(_, p)| *p).collect();
    packages.dedup();
    packages
}

fn can_install() -> bool {
    shell::exists("apt-get") && rustix::process::geteuid().is_root()
}

fn install_packages(packages: &[&str]) -> Result<String> {
    if packages.is_empty() {
        return Ok("nothing was missing".into());
    }
    let missing = packages.join(" ");
    if !can_install() {
        anyhow::bail!("missing: {missing}; install them, or run this as root on Debian");
    }
    println!("installing {missing}");
    packages::update_lists()?;
    // On a conflict, fail rather than remove an installed package.
    let install = ["install", "-y", "-qq", "--no-install-recommends", "--no-remove"];
    let mut apt_get = shell::command("apt-get", install);
    apt_get.args(packages).env("DEBIAN_FRONTEND", "noninteractive");
    apt::output(&mut apt_get).with_context(|| format!("missing: {missing}"))?;
    Ok(format!("installed {missing}"))
}

/// Path of a tool of the Python package index, installed under `target/tools` when needed.
pub fn wheel(name: &str) -> Result<PathBuf> {
    let (_, version) =
        WHEELS.iter().find(|(known, _)| *known == name).context("not a known wheel")?;
    in_venv(&format!("{name}-{version}"), name, &[&format!("{name}=={version}")])
}

/// A Python with dissect.vmfs, and with the linters of the script that uses it.
pub fn dissect() -> Result<PathBuf> {
    Ok(in_venv("dissect-3.13", "mypy", &["dissect.vmfs==3.13", "ruff", "mypy"])?
        .with_file_name("python"))
}

fn in_venv(dir: &str, program: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = root().join("target/tools").join(dir);
    let program = dir.join("bin").join(program);
    if !program.is_file() {
        install_packages(&Vec::from_iter((!has_venv()).then_some("python3-venv")))?;
        shell::run(shell::command("/usr/bin/python3", ["-m", "venv"]).arg(&dir))?;
        let quiet = ["install", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"];
        shell::run(shell::command(dir.join("bin/pip"), quiet).args(packages))?;
    }
    Ok(program)
}

/// Path of a program of crates.io, installed under `target/tools` when needed.
pub fn crate_binary(name: &str) -> Result<PathBuf> {
    let (_, version) =
        CRATES.iter().find(|(known, _)| *known == name).context("not a known crate")?;
    let dir = root().join("target/tools").join(format!("{name}-{version}"));
    let program = dir.join("bin").join(name);
    if !program.is_file() {
        let mut install = shell::cargo(["install", "--quiet", "--debug", "--locked", "--root"]);
        // A shared target directory reuses compiled dependencies.
        install.arg(&dir).arg("--target-dir").arg(root().join("target/tools/build"));
        shell::run(install.args([name, "--version", version]))?;
    }
    Ok(program)
}

fn has_venv() -> bool {
    shell::command("/usr/bin/python3", ["-c", "import venv, ensurepip"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}
