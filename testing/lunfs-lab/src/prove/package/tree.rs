//! Minimal Debian systems with systemd, each installed once under `target/tools`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use xtask::{packages, shell};

/// Packages whose units the stand-ins take their order from. Releases divide libvirt differently.
const FETCH: &str = r#"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    qemu-system-x86 man-db linux-image-cloud-amd64
mkdir -p /opt/units/packages && cd /opt/units/packages
for package in open-iscsi multipath-tools libvirt-daemon libvirt-daemon-system \
        libvirt-daemon-common; do
    apt-get download -qq -o APT::Sandbox::User=root $package && dpkg-deb -x ${package}_*.deb . || :
done
find . -type f -path '*/systemd/system/*.service' -exec cp {} .. ';'
cd .. && rm -r packages && apt-get clean
"#;

const FETCH_INITIATOR: &str = r"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    open-iscsi multipath-tools sg3-utils qemu-utils busybox procps
apt-get clean
";

const FETCH_LIBVIRT: &str = r"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils
apt-get clean
";

const FETCH_APPARMOR: &str = r"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils apparmor swtpm swtpm-tools \
    ovmf linux-image-cloud-amd64
apt-get clean
";

/// The root directory of Debian 13 with libvirt, AppArmor, UEFI, swtpm and a kernel.
pub fn with_apparmor() -> Result<PathBuf> {
    install(packages::dir("debian-trixie-apparmor"), "trixie", FETCH_APPARMOR)
}

/// The root directory of Debian 13 with libvirt.
pub fn with_libvirt() -> Result<PathBuf> {
    install(packages::dir("debian-trixie-libvirt"), "trixie", FETCH_LIBVIRT)
}

/// The root directory of `release`, with QEMU and a kernel.
pub fn get(release: &str) -> Result<PathBuf> {
    install(packages::dir(&format!("debian-{release}")), release, FETCH)
}

/// The root directory of Debian 13 with open-iscsi, multipath and qemu-io.
pub fn initiator() -> Result<PathBuf> {
    install(packages::dir("debian-trixie-san"), "trixie", FETCH_INITIATOR)
}

fn install(dir: PathBuf, release: &str, fetch: &str) -> Result<PathBuf> {
    if !dir.exists() {
        let new = dir.with_extension("new");
        if new.exists() {
            // An interrupted debootstrap may have left /proc mounted.
            shell::run(shell::command("rm", ["-rf", "--one-file-system"]).arg(&new))?;
        }
        bootstrap(release, &new)?;
        shell::output(shell::command("chroot", [&new]).args(["sh", "-ec", fetch]))?;
        fs::rename(new, &dir)?;
    }
    Ok(dir)
}

fn bootstrap(release: &str, dir: &Path) -> Result<()> {
    let wanted = || Ok(vec!["debootstrap".into(), "debian-archive-keyring".into()]);
    let tools = packages::unpack("debootstrap", wanted)?;
    let keyring = tools.join("usr/share/keyrings/debian-archive-keyring.gpg");
    println!("installing Debian {release} into {}", dir.display());
    let mut debootstrap = shell::command("unshare", ["--mount"]);
    debootstrap
        .arg(tools.join("usr/sbin/debootstrap"))
        .env("DEBOOTSTRAP_DIR", tools.join("usr/share/debootstrap"))
        .args(["--variant=minbase", "--include=systemd,systemd-sysv,udev,dbus"])
        .arg(format!("--keyring={}", keyring.display()))
        .arg(release)
        .arg(dir)
        .arg(packages::mirror()?);
    shell::output(&mut debootstrap).map(drop)
}
