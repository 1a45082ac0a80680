//! `lunfs setup`, on a machine whose systemd and `mount` are scripts.

use lunfs_needs::test_needs;

use super::Machine;

/// A unit is enabled while the file `units/UNIT` exists. The volume `c.img` is not mounted yet.
pub const SYSTEMD: &str = r#"mkdir units; lunfs format --size 256M c.img >&2
cat >bin/systemctl <<'END'
#!/bin/sh -e
for unit; do :; done
case $1 in
show) if [ -e units/$unit ]; then echo enabled; else echo disabled; fi ;;
enable) touch units/$unit ;;
disable) rm units/$unit ;;
try-restart) [ ! -e hangs ]; echo restart >>restarts ;;
esac
END
printf '#!/bin/sh\ngrep -q " $1 lunfs " /etc/fstab && lunfs mount c.img $1 --log c.log\n' >bin/mount
printf '#!/bin/sh\nlunfs unmount $1\n' >bin/umount
printf '#!/bin/sh\n' >bin/systemd-tmpfiles
chmod +x bin/*; rm -f /etc/tmpfiles.d/huge-pages.conf"#;
const SETUP: &str = "lunfs setup c.img c --name a";
const FILES: &str = "cat /etc/fstab /etc/libvirt/qemu.conf; ls units /etc/libvirt/storage";

fn machine(test: &str) -> Machine {
    let machine = Machine::new(test);
    machine.ok(SYSTEMD);
    machine
}

#[test_needs(fuse)]
fn a_setup_shows_its_plan_is_repeated_after_a_failure_and_is_undone() {
    let machine = machine("setup");
    let before = machine.ok(&format!("lunfs unmount a >&2; echo '# kept' >/etc/fstab; {FILES}"));
    machine.refused("truncate -s 256M empty; lunfs setup empty c --yes", "lunfs format");
    machine.refused(SETUP, "add --yes");
    let plan = machine.ok(&format!("{SETUP} --dry-run; cmp -n 1M empty /dev/zero"));
    assert!(plan.contains("add to /etc/fstab") && plan.contains("backup init --save"), "{plan}");
    assert_eq!(machine.ok(FILES), before);

    machine.refused(&format!("touch hangs; {SETUP} --yes"), "repeat the command");
    machine.ok(&format!(
        "rm hangs; {SETUP} --yes; [ $(wc -l <restarts) = 2 ]; echo data >c/pool/d
        lunfs disk info c/pool/d; [ -e units/lunfs-ha.service -a ! -e units/lunfs-backup.timer ]
        grep -x \"shared_filesystems = . .$PWD/c., ./run/lunfs-disks.,. # lunfs\" \
            /etc/libvirt/qemu.conf"
    ));
    // As after a boot. HA took such a pool for inactive, and started none of its domains.
    machine.ok("mv /run/libvirt/storage/a.xml .; echo a >active-pools");
    assert_eq!(machine.json(SETUP)["changed"], false);
    machine.ok("mv a.xml /run/libvirt/storage; rm active-pools");
    machine.ok(&format!(
        "unset RESTIC_REPOSITORY RESTIC_PASSWORD; lunfs backup init --save --repo $PWD/nas
        never lunfs backup init --save --repo $PWD/other; lunfs backup list
        {SETUP} --yes; [ -e units/lunfs-backup.timer ]; {SETUP} --undo --yes; [ ! -e c/pool ]"
    ));
    assert_eq!(machine.ok(FILES), before);
    machine.ok(&format!("{SETUP} --yes; grep data c/pool/d; lunfs unmount c"));
}

#[test_needs(fuse)]
fn a_setup_keeps_what_an_administrator_has_made_or_changed() {
    let machine = machine("setup-kept");
    machine.refused(
        &format!("echo \"/dev/x $PWD/c xfs\" >/etc/fstab; {SETUP} --yes"),
        "mounts /dev/x",
    );
    let before = machine.ok(&format!(
        "echo \"$PWD/c.img $PWD/c lunfs nofail\" >/etc/fstab; touch units/lunfs-scrub.timer
        printf 'shared_filesystems = [\\n  \"/run/lunfs-disks\"\\n]\\n' >>/etc/libvirt/qemu.conf
        {FILES}"
    ));
    let said = machine.ok(&format!(
        "{SETUP} --yes >&2; rm units/lunfs-ha.service /etc/libvirt/storage/* /run/libvirt/storage/*
        {SETUP} --yes; [ ! -e units/lunfs-ha.service -a ! -e /etc/libvirt/storage/a.xml ]"
    ));
    assert!(said.contains("skipped  lunfs-ha.service"), "{said}");
    // The volume at `a` still needs the units.
    machine.ok(&format!("{SETUP} --undo --yes; rm units/libvirt-guests.service"));
    assert_eq!(machine.ok(FILES), before);
}
