//! The devices that a guest system supports, by its name in a VMX, an OVF or VirtualBox.

/// The newest devices with which a system boots without a new driver.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Drivers {
    /// IDE and RTL8139.
    IdeRtl8139,
    /// IDE and e1000.
    IdeE1000,
    /// SATA and e1000e.
    SataE1000e,
}

use Drivers::{IdeE1000, IdeRtl8139, SataE1000e};

/// Prefixes of names, Proxmox's `ostype`, and the drivers. The first match counts. Windows Vista
/// to 2008 R2 have a driver for AHCI, but disable it if they are installed without.
const SYSTEMS: &[(&str, &str, Drivers)] = &[
    ("winnet win2003 winxppro64 winxp64", "w2k3", IdeE1000),
    ("winxp", "wxp", IdeRtl8139),
    ("win2000", "w2k", IdeRtl8139),
    ("win31 win95 win98 winme winnt dos os2 netware openserver unixware", "other", IdeRtl8139),
    ("winvista", "wvista", IdeE1000),
    ("win7 win2008r2", "win7", IdeE1000),
    ("winlonghorn longhorn win2008", "w2k8", IdeE1000),
    ("win8 win2012", "win8", SataE1000e),
    ("win11 win12 win2019srvnext win202", "win11", SataE1000e),
    ("win", "win10", SataE1000e),
    ("other24x linux22 linux24 rhel2 rhel3", "l24", IdeE1000),
    ("rhel4 rhel5 centos4 centos5 oraclelinux5 sles10 debian4 debian5", "l26", IdeE1000),
    ("solaris opensolaris", "solaris", IdeE1000),
    ("rhel redhat centos fedora oracle debian ubuntu", "l26", SataE1000e),
    ("sles suse opensuse coreos vmwarephoton", "l26", SataE1000e),
];

/// A guest system.
pub struct Guest {
    /// Its name in Proxmox VE.
    pub ostype: &'static str,
    /// The devices that it boots with.
    pub drivers: Drivers,
    /// It is a Windows, or DOS.
    pub is_windows: bool,
    /// It boots only on a processor of that level.
    pub needs_x86_64_v3: bool,
}

impl Guest {
    /// The system of this name.
    pub fn new(name: &str) -> Self {
        let name = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
        let name = name.replace("microsoft", "").replace("windows", "win").replace("server2", "2");
        let is_any = |prefixes: &str| prefixes.split(' ').any(|prefix| name.starts_with(prefix));
        let other = ("", if name.contains("linux") { "l26" } else { "other" }, SataE1000e);
        let &(_, ostype, drivers) =
            SYSTEMS.iter().find(|(prefixes, ..)| is_any(prefixes)).unwrap_or(&other);
        Self {
            ostype,
            drivers,
            is_windows: is_any("win longhorn dos"),
            needs_x86_64_v3: is_any("rhel10 centos10 oraclelinux10"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_dialect_names_the_system() {
        for (name, ostype) in [
            ("winXPProGuest", "wxp"),
            ("Microsoft Windows Server 2003", "w2k3"),
            ("windows7srv-64", "win7"),
            ("windows9-64", "win10"),
            ("other5xlinux-64", "l26"),
            ("darwin20-64", "other"),
        ] {
            assert_eq!(Guest::new(name).ostype, ostype, "{name}");
        }
    }
}
