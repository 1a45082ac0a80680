//! `lunfs vm restore`. `prove lives` combines it with all else, and `prove guest-restore` has a
//! real guest.

use lunfs_needs::test_needs;

use super::Machine;

/// `web` has the snapshot `one`, and has changed since its two backups. `first` has the ID of the
/// first, and the files `first.raw`, `last.raw` and `now.raw` have the states of its disk.
fn machine(test: &str) -> Machine {
    let machine = Machine::new(&format!("restore-{test}"));
    machine.ok("init; domain web a/web/d; lunfs vm add web --ha --attachment file
        lunfs vm snapshot create web one; cp a/web/d one.raw
        for name in first last; do
            put a/web/d 1 300; cp a/web/d $name.raw
            lunfs backup create --domain web --json | sed 's/.*\"id\":\"\\([^\"]*\\).*/\\1/' >$name
        done
        lunfs disk resize a/web/d 6M; put a/web/d 0 1500; cp a/web/d now.raw
        echo changed >a/web/web.nvram");
    machine
}

const BACK: &str =
    "lunfs vm snapshot rollback web $(lunfs vm snapshot list web | grep -om1 'before[^ ]*')";
const DISK: &str = "$(grep -o \"$PWD/a/web/d[^']*\" $(xml web))";

#[test_needs(fuse)]
fn in_place_a_vm_keeps_its_paths_snapshots_and_ha_and_a_rollback_undoes_that() {
    let machine = machine("place");
    for (options, wanted) in
        [("--backup $(cat first)", "first"), ("", "last"), ("--instant", "last")]
    {
        machine.ok(&format!(
            "generation=$(grep -o '<genid>[^<]*' $(xml web))
            lunfs vm restore web {options} | grep 'ha start'
            cmp a/web/d {wanted}.raw; never grep \"$generation<\" $(xml web)"
        ));
        assert_eq!(machine.ok("state web"), "variables keys");
        machine.ok(&format!("{BACK}; cmp a/web/d now.raw; grep changed a/web/web.nvram"));
    }
    machine.ok("lunfs vm snapshot rollback web one; cmp a/web/d one.raw");
}

#[test_needs(fuse)]
fn an_instant_restore_of_an_older_backup_keeps_the_snapshots_on_the_disk_that_it_replaces() {
    machine("instant").ok(&format!(
        "lunfs vm restore web --backup $(cat first) --instant; cmp {DISK} first.raw
        lunfs disk fill {DISK}; lunfs vm snapshot create web two; lunfs ha info web | grep d-2
        {BACK}; cmp {DISK} now.raw; lunfs vm snapshot rollback web two; cmp {DISK} first.raw
        lunfs vm snapshot rollback web one; cmp {DISK} one.raw
        lunfs vm snapshot delete web two | grep 'disk delete.*d-2'"
    ));
}

/// A `vm add` that was killed before its definition had left that file, with the keys of the TPM.
#[test_needs(fuse)]
fn a_deleted_vm_leaves_no_state_that_names_it() {
    machine("left").ok("mv a/web/web.tpm a/web/web-2.tpm; echo other >a/web/other.tpm
        lunfs vm delete --yes web; [ \"$(ls a/web)\" = other.tpm ]");
}

/// The rollback marked only the disk of the snapshot. So the VM started with its other one on a
/// second machine, and had its UEFI variables overwritten while it ran.
#[test_needs(fuse)]
fn a_rollback_to_other_disks_and_a_start_with_the_present_ones_exclude_each_other() {
    machine("race").ok(&format!(
        r#"lunfs ha remove web; lunfs vm restore web --backup $(cat first) --instant
        lunfs disk fill {DISK}; echo present >a/web/web.nvram
        mv bin/virsh bin/real; printf '%s\n' '#!/bin/sh' \
            '[ $4 != define ] || lunfs export file a/web/d-2 >&2' 'exec real "$@"' >bin/virsh
        chmod +x bin/virsh; refused 'in use' lunfs vm snapshot rollback web one
        grep -q present a/web/web.nvram; mv bin/real bin/virsh; lunfs unexport a/web/d-2
        lunfs vm snapshot rollback web one; cmp {DISK} one.raw"#
    ));
}

#[test_needs(fuse)]
fn a_vm_that_is_partly_restored_cannot_start_until_that_is_completed_or_undone() {
    let machine = machine("unfinished");
    let failing = "echo define >fails
        refused unfinished lunfs vm restore web --backup $(cat first); rm fails
        refused 'unfinished restore' on web
        refused 'unfinished' lunfs backup create --domain web";
    machine.ok(&format!(
        "lunfs ha remove web; {failing}; {BACK}; cmp a/web/d now.raw; on web; off web"
    ));
    machine.ok(&format!("{failing}; lunfs vm restore web; cmp a/web/d last.raw; on web; off web"));
    assert_eq!(machine.ok("lunfs vm snapshot list web | grep -c before"), "2");
}

#[test_needs(fuse)]
fn a_vm_returns_without_its_disk_after_a_rename_after_its_deletion_and_on_another_volume() {
    let machine = machine("gone");
    machine.ok("cp $(xml web) web.xml; lunfs ha remove web; lunfs vm rename web shop
        lunfs disk delete --ignore-vm a/web/d; lunfs vm restore shop; cmp a/web/d last.raw
        grep changed a/web/web.nvram.before-restore-*; on shop; off shop");
    machine.refused("lunfs vm restore web", "there is a VM shop");
    let has_uuid = "grep $(grep -o '<uuid>[^<]*' web.xml) $(xml web)";
    machine.ok(&format!(
        "lunfs vm delete --yes shop; lunfs vm restore web; cmp a/web/d last.raw; {has_uuid}"
    ));
    machine.ok("lunfs vm delete --yes web; domain web a/web/d; cp a/web/d rebuilt");
    machine.refused("lunfs vm restore web", "of another VM");
    machine.ok("cmp a/web/d rebuilt; lunfs vm delete --yes web");
    machine.ok(&format!(
        "lunfs vm restore web --to a/new --instant; cmp a/new/web-0 last.raw; {has_uuid}"
    ));
    assert_eq!(machine.ok("state web"), "variables keys");
}

#[test_needs(fuse)]
fn a_new_vm_shares_nothing_with_its_running_original_and_has_no_network() {
    let machine = machine("beside");
    machine.ok("lunfs ha remove web; on web; cp $(xml web) web.xml; lunfs vm restore web --as old
        cmp a/old/old-0 last.raw; cmp a/web/d now.raw; cmp $(xml web) web.xml; on old
        grep \"link state='down'\" $(xml old); never grep -e 52:54 -e a/web/ $(xml old)
        never grep $(grep -o '<uuid>[^<]*' web.xml) $(xml old)");
    assert_eq!(machine.ok("state old"), "variables keys");
    machine.refused("lunfs vm restore web --as old", "already");
    machine.refused("lunfs vm restore web", "runs");
    machine.ok("lunfs backup restore web --to a/look/ | never grep 'virsh define'");
}

#[test_needs(fuse)]
fn the_files_of_a_guest_arrive_in_a_new_closed_directory_and_leave_no_disk() {
    let machine = machine("files");
    let guestfish = "#!/bin/sh\n[ $1 = --version ] || cat $5 >$9/disk";
    machine.ok(&format!("echo '{guestfish}' >bin/guestfish; chmod +x bin/guestfish; ls a >before"));
    let fetch = "lunfs vm restore web --file /etc/hosts";
    machine.ok(&format!(
        "{fetch}; {fetch}; ls a | command cmp - before; cmp web-*-2/etc/disk last.raw"
    ));
    assert_eq!(machine.ok("stat -c %a web-*/ | xargs"), "700 700");
    machine.refused("lunfs vm restore web --file /etc/../../x", "no absolute path");
    machine.refused(&format!("{fetch} --file /etc"), "given twice");
}

#[test_needs(fuse)]
fn a_repeated_restore_takes_no_disk_for_its_own_and_none_for_saved_that_has_no_mark() {
    let machine = machine("stale");
    let fail = "lunfs ha remove web; echo define >fails; never lunfs vm restore web; rm fails";
    machine.ok(&format!(
        "{fail}
        lunfs snapshot delete a/web/d@$(lunfs snapshot list a/web/d | grep -o 'lunfs-vm-b[^ ]*')
        lunfs vm restore web; cmp {DISK} last.raw; lunfs vm snapshot list web | grep one"
    ));
    machine.ok(&format!(
        "lunfs vm restore web --backup $(cat first); now={DISK}; put $now 0 9; cp $now later.raw
        name=$(lunfs vm snapshot list web | grep -o 'before[^ ]*' | tail -n 1)
        attach web \"$(drive a/x \"<target dev='vdx'/>\")\"; lunfs disk create a/x --size 1M
        setfattr -n trusted.lunfs-rollback -v $name@ a/x
        lunfs vm restore web | never grep 'the snapshot'; cmp $now later.raw; cmp {DISK} last.raw"
    ));
}

#[test_needs(fuse)]
fn a_restore_that_cannot_fit_changes_nothing() {
    machine("full").ok("lunfs ha remove web; lunfs disk resize a/web/d 40M; put a/web/d 0 10000
        lunfs backup create --domain web
        lunfs snapshot delete a/web/d@$(lunfs snapshot list a/web/d | grep -o 'lunfs-backup[^ ]*')
        put a/web/d 0 10000; cp a/web/d now.raw; lunfs disk merge a/web/d
        fallocate -l $(($(df -B1 --output=avail a | tail -n 1) - 20000000)) a/filler
        refused 'was not restored' lunfs vm restore web; cmp a/web/d now.raw; on web");
}

#[test_needs(fuse)]
fn a_deleted_vm_returns_from_its_last_backup_under_any_of_its_names() {
    machine("names").ok("lunfs vm rename web shop; lunfs backup create --domain shop
        lunfs vm delete --yes shop; lunfs vm restore web; cmp a/web/d now.raw; on web");
}
