//! The configuration of a VM at another site: for a failover, and for a test of that. No I/O.

use super::config::{Config, Drive, DriveKind, entry, without_number};

/// The keys that a test lacks: it reaches nothing outside itself, and can be removed.
const NOT_FOR_TESTS: [&str; 9] =
    ["net", "hostpci", "usb", "parallel", "virtiofs", "args", "hookscript", "onboot", "protection"];
/// The sections that hold no snapshot.
const NO_SNAPSHOTS: [&str; 2] = ["[PENDING]", "[special:"];

impl Config<'_> {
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

    /// The text of a test of this VM, which has no network.
    pub fn of_test(self) -> String {
        let line_of = |line: &str| match entry(line) {
            Some((key, _)) if NOT_FOR_TESTS.contains(&without_number(key)) => None,
            Some((key, to)) if without_number(key) == "serial" && to != "socket" => None,
            Some(("name", name)) => Some(format!("name: {name}-test\n")),
            _ => Some(format!("{line}\n")),
        };
        self.lines().filter_map(line_of).collect()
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
        assert_eq!(
            Config(&text).of_test(),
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
