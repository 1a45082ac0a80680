//! `virt-v2v`: Debian's virt-v2v converts a Debian guest whose initramfs lacks the virtio drivers,
//! and the guest then boots from virtio.
//!
//! One tree of Debian is both the guest and the root of virt-v2v, which needs an installed kernel.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use xtask::{packages, shell, tools};

use super::for_this_machine;
use crate::prove::ha::libvirt;
use crate::prove::ha::machine::DIR;
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_within};
use crate::vm::{BOOT_LIMIT, NO_TRACING};

const INSTALL: &str = "DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends \
                       virt-v2v nbdkit linux-image-cloud-amd64 grub-pc systemd-sysv udev";

/// Builds `old/guest.vmx` with one disk, and a `virt-v2v-in-place` that runs in `$tree`.
const BUILD: &str = r#"
mkdir -p old upper work root
mount -t overlay overlay -o lowerdir=$tree,upperdir=upper,workdir=work root
uuid=11111111-2222-4333-8444-555555555555; kernel=$(cd root/boot; echo vmlinuz-*)
echo "UUID=$uuid / ext4 defaults 0 0" >root/etc/fstab
echo MODULES=list >root/etc/initramfs-tools/conf.d/modules
echo ext4 >root/etc/initramfs-tools/modules
printf '#!/bin/sh\necho root on $(findmnt -no SOURCE /) - end; exec sleep 9999\n' >root/report
chmod +x root/report; chroot root update-initramfs -u
! chroot root lsinitramfs /boot/initrd.img-${kernel#vmlinuz-} | grep virtio_blk
options="console=ttyS0 quiet no_timer_check init=/report $no_tracing"
printf '%s\n' GRUB_TIMEOUT=0 "GRUB_CMDLINE_LINUX='$options'" >root/etc/default/grub
printf '%s\n' 'set timeout=0' 'menuentry Debian {' "linux /boot/$kernel root=UUID=$uuid $options" \
    "initrd /boot/initrd.img-${kernel#vmlinuz-}" } >root/boot/grub/grub.cfg
cp -r root/usr/lib/grub/i386-pc root/boot/grub
chroot root grub-mkimage -O i386-pc -p '(hd0,msdos1)/boot/grub' biosdisk part_msdos ext2 >core
disk=old/guest-flat.vmdk; truncate -s 2G $disk; echo 'start=2048, bootable' | sfdisk -q $disk
dd if=root/usr/lib/grub/i386-pc/boot.img of=$disk bs=440 count=1 conv=notrunc status=none
dd if=core of=$disk seek=1 conv=notrunc status=none
rm -r root/var/cache/apt/archives/*.deb root/usr/share/doc
mke2fs -q -t ext4 -U $uuid -d root -E offset=1048576 $disk 2047M; umount root
printf '%s\n' CID=1 createType=vmfs 'RW 4194304 VMFS "guest-flat.vmdk"' >old/guest.vmdk
printf '%s\n' guestOS=debian12-64 memSize=512 scsi0:0.present=TRUE scsi0:0.fileName=guest.vmdk \
    >old/guest.vmx
cat >/run/bin/virt-v2v-in-place <<END
#!/bin/sh
exec unshare -m sh -ec 'for dir in dev proc sys run; do mount --rbind /\$dir $tree/\$dir; done
    export LIBGUESTFS_BACKEND_SETTINGS=force_tcg
    exec chroot $tree /usr/bin/virt-v2v-in-place "\$@"' sh "\$@"
END
chmod +x /run/bin/virt-v2v-in-place"#;

/// Debian 12 with virt-v2v, a kernel and GRUB.
fn debian() -> Result<PathBuf> {
    let dir = packages::dir("debian-v2v");
    if !dir.exists() {
        let new = dir.with_extension(format!("new-{}", std::process::id()));
        let mut bootstrap = shell::command("debootstrap", ["--variant=minbase", "bookworm"]);
        shell::output(bootstrap.arg(&new).arg(packages::mirror()?))?;
        shell::output(shell::command("chroot", [&new]).args(["sh", "-c", INSTALL]))?;
        std::fs::rename(new, &dir)?;
    }
    Ok(dir)
}

/// Converts the guest, and boots it.
pub fn run(params: &Params) -> Result<Measurement> {
    tools::install_bootstrap()?;
    let (tree, debian) = (libvirt::packages()?, debian()?);
    let mut world = World::new("virt-v2v", params.is_slice)?;
    world.format_image("4G")?;
    let machine = libvirt::boot(&world, "m1", &tree)?;
    machine.run(&format!("tree={} no_tracing='{NO_TRACING}'{BUILD}", debian.display()))?;
    println!("{}", machine.run(&format!("lunfs import old --to {DIR} --convert"))?);
    let define = for_this_machine(&format!("{DIR}/guest/guest.xml"));
    machine.run(&format!("n=guest; {define}; virsh start guest"))?;
    let console = || super::console(&world, "guest");
    wait_within("the guest's report", BOOT_LIMIT, || Ok(console()?.contains("- end")))?;
    ensure!(console()?.contains("root on /dev/vda1"), "the guest has no virtio: {}", console()?);
    machine.run(&format!(
        "virsh destroy guest; lunfs clone {DIR}/guest/guest-0.raw@before-virt-v2v {DIR}/before
        cmp {DIR}/before old/guest-flat.vmdk"
    ))?;
    drop(machine);
    world.done();
    Ok(Measurement {
        measured: "1 conversion".into(),
        bound: "the guest boots from virtio-blk, and the snapshot equals its source".into(),
        passed: true,
    })
}
