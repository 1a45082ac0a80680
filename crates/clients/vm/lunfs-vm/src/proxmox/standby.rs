//! The configuration of a VM at another site: for a failover, and for a test of that. No I/O.

use anyhow::Result;
use lunfs_client::failure::{refuse, require};
use lunfs_rules::vm_record::TEST_SUFFIX;

use super::config::{
    Config, Drive, DriveKind, as_uuid, entry, is_off, meta_of_copy, without_number,
};

/// The keys that a test lacks: it reaches nothing outside itself, and can be removed.
const NOT_FOR_TESTS: [&str; 9] =
    ["net", "hostpci", "usb", "parallel", "virtiofs", "args", "hookscript", "onboot", "protection"];
/// The keys that a VM lacks beside its original, which has those devices, or must start instead.
const EXCLUSIVE: [&str; 5] = ["hostpci", "usb", "parallel", "virtiofs", "onboot"];
/// Begins a line of the notes of a test.
const TEST_MARKER: &str = "#lunfs tests the failover of ";
/// The sections that hold no snapshot.
const NO_SNAPSHOTS: [&str; 2] = ["[PENDING]", "[special:"];

impl<'t> Config<'t> {
    /// Its text, with an empty drive for each image of a CD for which `is_there` does not hold.
    pub fn without_missing_media(self, is_there: impl Fn(Drive<'_>) -> bool) -> String {
        let is_missing = |drive: &Drive<'_>| {
            drive.kind == DriveKind::Medium
                && !["none", "cdrom"].contains(&drive.volume)
                && !is_there(*drive)
        };
        let line_of = |line: &str| match Drive::of(line).filter(is_missing) {
            Some(drive) => line.replacen(drive.volume, "none", 1) + "\n",
            None => format!("{line}\n"),
        };
        self.lines().map(line_of).collect()
    }

    /// The name of the VM whose failover the one with this ID was made to test. A clone of that has
    /// its notes, and is no test.
    pub fn tested(self, vmid: u32) -> Option<&'t str> {
        let marked = self.lines().find_map(|line| line.strip_prefix(TEST_MARKER))?;
        let original = marked.strip_suffix(&format!(" as {vmid}"))?;
        self.value("name")?.strip_suffix(TEST_SUFFIX).map(|_| original)
    }

    /// The text of a test of this VM, which has that name. It has no network.
    pub fn of_test(self, original: &str, vmid: u32) -> String {
        let line_of = |line: &str| match entry(line) {
            Some((key, _)) if NOT_FOR_TESTS.contains(&without_number(key)) => None,
            Some((key, to)) if without_number(key) == "serial" && to != "socket" => None,
            Some(("meta", list)) => meta_of_copy(list).map(|line| line + "\n"),
            Some(("name", _)) => None,
            _ => Some(format!("{line}\n")),
        };
        let name = self.value("name").unwrap_or("vm");
        let lines = String::from_iter(self.lines().filter_map(line_of));
        format!("{TEST_MARKER}{original} as {vmid}\nname: {name}{TEST_SUFFIX}\n{lines}")
    }

    /// The text of a copy with a UUID and MAC addresses of its own, and with its NICs down.
    pub fn of_stranger(self, mut random: impl FnMut() -> u128) -> String {
        let mut text = String::new();
        for line in self.lines() {
            let changed = match entry(line) {
                Some((key, list)) if without_number(key) == "net" => {
                    let [a, b, c, d, e, ..] = random().to_le_bytes();
                    let mac = format!("02:{a:02X}:{b:02X}:{c:02X}:{d:02X}:{e:02X}");
                    let renewed = |part: &str| match part.split_once('=') {
                        Some((name, old)) if old.split(':').count() == 6 => format!("{name}={mac}"),
                        _ => part.into(),
                    };
                    let parts = list.split(',').filter(|part| !part.starts_with("link_down="));
                    format!("{key}: {},link_down=1", Vec::from_iter(parts.map(renewed)).join(","))
                }
                Some(("smbios1", _)) => format!("smbios1: uuid={}", as_uuid(random())),
                Some((key, _)) if EXCLUSIVE.contains(&without_number(key)) => continue,
                _ => line.into(),
            };
            text += &(changed + "\n");
        }
        text
    }

    /// Fails unless a restore may replace its disks.
    pub fn ensure_replaceable(self) -> Result<()> {
        if let Some(lock) = self.value("lock") {
            refuse!(Busy, "it has the lock `{lock}`. If no task has that, run `qm unlock`");
        }
        let is_protected = self.value("protection").is_some_and(|on| !is_off(on));
        require!(!is_protected, Denied, "it has the option `protection`");
        Ok(())
    }

    /// The lines that keep its place among its snapshots, and these volumes as unused ones.
    pub fn lines_for_successor(self, unused: &[String]) -> String {
        let mut text =
            String::from_iter(self.value("parent").map(|name| format!("parent: {name}\n")));
        // Proxmox VE counts no volume of a snapshot as unused.
        let snapshots = self.snapshots();
        let unused = unused.iter().filter(|volume| !snapshots.contains(*volume));
        let free = (0u32..)
            .map(|number| format!("unused{number}"))
            .filter(|key| self.value(key).is_none());
        text.extend(unused.zip(free).map(|(volume, key)| format!("{key}: {volume}\n")));
        text
    }

    /// Its text, with what is never sent of the configuration that it replaces: the drives that
    /// are unused or left out, and the snapshots.
    pub(super) fn in_place_of(self, old: Config<'_>) -> String {
        let is_local = |line: &&str| {
            let is_excluded = Drive::of(line).is_some_and(|it| it.kind == DriveKind::Excluded);
            entry(line).is_some_and(|(key, _)| {
                (is_excluded || without_number(key) == "unused") && self.value(key).is_none()
            })
        };
        let lines = self.lines().chain(old.lines().filter(is_local));
        String::from_iter(lines.map(|line| format!("{line}\n"))) + &old.snapshots()
    }

    /// The sections of its snapshots, each after an empty line.
    fn snapshots(self) -> String {
        let mut is_wanted = false;
        let mut text = String::new();
        for line in self.0.lines().filter(|line| !line.is_empty()) {
            if line.starts_with('[') {
                is_wanted = !NO_SNAPSHOTS.iter().any(|start| line.starts_with(start));
                text.extend(is_wanted.then_some('\n'));
            }
            text.extend(is_wanted.then(|| format!("{line}\n")));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: db\nnet0: virtio,bridge=vmbr0\nonboot: 1\nide0: none,media=cdrom\n\
        ide1: a:iso/here.iso,media=cdrom\nide2: a:iso/gone.iso,media=cdrom\n\n\
        [PENDING]\ncores: 2\n\n[one]\ncores: 1\n";

    #[test]
    fn a_standby_needs_no_missing_image_and_a_test_has_no_network() {
        let text = Config(TEXT).without_missing_media(|drive| drive.volume.contains("here"));
        let test = Config(&text).of_test("vm/100", 7);
        assert_eq!([7, 8].map(|vmid| Config(&test).tested(vmid)), [Some("vm/100"), None]);
        assert_eq!(
            test.split_once('\n').unwrap().1,
            "name: db-test\nide0: none,media=cdrom\nide1: a:iso/here.iso,media=cdrom\n\
             ide2: none,media=cdrom\n"
        );
    }

    #[test]
    fn a_return_keeps_what_was_never_sent() {
        let local = "scsi1: a:7/x.raw,backup=0\nunused0: a:7/y.raw\n";
        assert_eq!(
            Config("name: new\n").in_place_of(Config(&format!("{local}{TEXT}"))),
            format!("name: new\n{local}\n[one]\ncores: 1\n")
        );
    }
}
