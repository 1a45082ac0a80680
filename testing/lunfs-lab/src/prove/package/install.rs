//! The steps without a VM: installing, mounting by hand, configuring, removing.

use anyhow::{Result, ensure};

use super::Bed;
use super::container::Container;

/// Makes the stand-ins. Proxmox VE is not in Debian, so its one has no order.
const STAND_INS: &str = r#"
cat >/usr/local/bin/note <<'END'
#!/bin/sh
grep -q ' /mnt/ds1 fuse.lunfs ' /proc/mounts && state=mounted || state=unmounted
echo "$1 $2 $state" >>/shared/order
END
chmod +x /usr/local/bin/note
touch /opt/units/pve-guests.service
for name in iscsid open-iscsi multipathd libvirtd libvirt-guests pve-guests; do
    unit=/etc/systemd/system/$name.service
    test -e /opt/units/$name.service
    echo '[Unit]' >$unit
    grep -E '^(Before|After|DefaultDependencies|Conflicts)=|^Wants=.*-pre.target' \
        /opt/units/$name.service >>$unit || :
    printf '[Service]\nType=oneshot\nRemainAfterExit=yes\n' >>$unit
    # A slow start and stop reveals a missing order.
    case $name in
        libvirt-guests) echo 'ExecStop=/bin/sh /shared/shut-down vhost' >>$unit ;;
        libvirtd | pve-guests) echo 'ExecStop=sleep 1' >>$unit ;;
        *) echo 'ExecStart=sleep 1' >>$unit ;;
    esac
    printf 'ExecStart=note start %s\nExecStop=note stop %s\n' $name $name >>$unit
    systemctl add-wants --quiet multi-user.target $name.service
done
"#;

/// The volume is an image on a file system of its own, which can be frozen.
const CONFIGURE: &str = r#"
useradd --system vmuser
groupadd --system vmgroup
# In a container, systemd ignores devices in fstab.
printf '[Mount]\nWhat=%s\nWhere=/srv\n' $device >/etc/systemd/system/srv.mount
echo '/srv/ds1.img /mnt/ds1 lunfs _netdev,nofail,nosuid,host=a 0 0' >>/etc/fstab
cat >>/etc/lunfs/exports <<END
vhost-user-blk /mnt/ds1/vhost.raw --socket /run/vms/vhost.sock --owner vmuser --group vmgroup
nbd /mnt/ds1/missing.raw --socket /run/vms/missing.sock
END
echo 'nbd /mnt/ds1/nbd.raw --socket /run/vms/nbd.sock --mode 0640' >/etc/lunfs/exports.d/nbd.conf
mkdir /etc/systemd/system/lunfs@.service.d
printf '[Service]\nWatchdogSec=5\n' >/etc/systemd/system/lunfs@.service.d/watchdog.conf
"#;

/// Logs stay, and `man` may cache the pages that it has shown.
const LIST_FILES: &str =
    "find / -xdev -iname '*lunfs*' -not -path '/var/log/*' -not -path '/var/cache/man/*'";

/// Installs the package, with nothing but the base system.
pub fn install(system: &Container) -> Result<()> {
    system.run("dpkg --install /shared/old.deb && getent group lunfs")?;
    ensure!(system.run("dpkg --verify lunfs")?.is_empty(), "installed files differ");
    println!("installed {}", system.run("lunfs --version")?);
    system.expect("man lunfs-export-nbd", "--owner")?;
    system.expect("man mount.lunfs", "/etc/fstab")?;
    let completions = "/usr/share/bash-completion/completions/lunfs";
    system.expect(&format!("bash -ec '. {completions}; complete -p lunfs'"), "_lunfs")?;
    let findings = system.run("systemd-analyze verify --man=no lunfs@mnt-ds1.service")?;
    ensure!(findings.is_empty(), "{findings}");
    Ok(())
}

/// `mount` and `umount` of a block device that is not in fstab.
pub fn mount_by_hand(system: &Container, bed: &Bed) -> Result<()> {
    let device = bed.device.path().display();
    system.run("mkdir /mnt/by-hand /mnt/bind")?;
    system
        .expect_failure(&format!("mount -t lunfs {device} /mnt/by-hand"), "nothing was mounted")?;
    system.run(&format!("lunfs format --label ds0 {device}"))?;
    let name = bed.device.path().file_name().unwrap_or_default().display();
    system.expect(&format!("udevadm test /sys/class/block/{name}"), "LUNFS_VOLUME=1")?;
    system.run(&format!("mount -t lunfs {device} /mnt/by-hand -o host=b,ro"))?;
    system.expect("findmnt -nro FSTYPE,VFS-OPTIONS /mnt/by-hand", "fuse.lunfs ro,")?;
    system.expect("lunfs info --json /mnt/by-hand", "\"name\":\"b\"")?;
    system.run("mount -o remount,rw,noexec /mnt/by-hand && echo kept >/mnt/by-hand/file")?;

    let unit = "'lunfs@mnt-by\\x2dhand.service'";
    system.expect_failure(&format!("systemctl restart {unit}"), "dependency only")?;
    system.run(&format!("systemctl reload {unit}"))?;
    system.expect("findmnt -nro VFS-OPTIONS /mnt/by-hand", "rw,nosuid,nodev,noexec,")?;
    // Neither unmounts the volume.
    system.run("mount --bind /mnt/by-hand /mnt/bind && umount /mnt/bind")?;
    system.run("unshare --mount umount /mnt/by-hand")?;
    system.run("until grep -q by-hand /run/mount/utab; do sleep 0.1; done")?;
    system.expect_failure("umount /mnt/by-hand </mnt/by-hand/file", "the mount is busy")?;
    // Right after it, no host may be left and no journal may be pending.
    system
        .run(&format!("echo more >>/mnt/by-hand/file; umount /mnt/by-hand; {}", clean(&device)))?;
    system.run(&format!("mount -t lunfs {device} /mnt/by-hand -o host=b"))?;
    system.expect("cat /mnt/by-hand/file", "kept\nmore")?;
    system.run(&format!("umount -f /mnt/by-hand; {}", clean(&device)))?;
    println!("mount -t lunfs, remount, reload and umount work");
    Ok(())
}

/// A command that fails unless all hosts have left the volume cleanly.
pub fn clean(source: &impl std::fmt::Display) -> String {
    format!("lunfs info --json {source} | grep '\"slots_in_use\":0'; lunfs check {source}")
}

/// Sets up the next boot. The volume stays mounted by hand, so the shutdown must order that too.
pub fn configure(system: &Container, bed: &Bed) -> Result<()> {
    bed.mount_device(system, "/srv")?;
    system.run(STAND_INS)?;
    system.run(
        "systemctl start iscsid open-iscsi multipathd
         mkdir /mnt/ds1
         lunfs format --label ds1 --size 1G /srv/ds1.img
         mount -t lunfs /srv/ds1.img /mnt/ds1
         for name in vhost nbd file; do lunfs disk create /mnt/ds1/$name.raw --size 64M; done
         systemctl start libvirtd libvirt-guests pve-guests",
    )?;
    configure_boot(system, bed)
}

/// Puts the volume in fstab, and its exports in their list.
pub fn configure_boot(system: &Container, bed: &Bed) -> Result<()> {
    system.run(&format!("device={}{CONFIGURE}", bed.device.path().display())).map(drop)
}

/// Removal is refused while a volume is mounted. A purge leaves no file.
pub fn remove(system: &Container) -> Result<()> {
    system.expect_failure("dpkg --remove lunfs", "Unmount these volumes first")?;
    system.run("mount -a && systemctl stop mnt-ds1.mount")?;
    system.run(&clean(&"/srv/ds1.img"))?;
    system.run("dpkg --remove lunfs && test -e /etc/lunfs/exports && test ! -e /usr/bin/lunfs")?;
    system.run("rm -r /etc/lunfs/exports.d/nbd.conf /etc/systemd/system/lunfs@.service.d")?;
    system.run("dpkg --purge lunfs")?;
    let left = system.run(LIST_FILES)?;
    ensure!(left.is_empty(), "left after the purge: {left}");
    let units = system.run("systemctl list-units --all --no-legend 'lunfs*'")?;
    ensure!(units.is_empty(), "left after the purge: {units}");
    println!("removed and purged");
    Ok(())
}
