#!/bin/sh
# Runs in the guest of `prove apparmor`.
exec >/dev/ttyS0 2>&1
trap 'dmesg | grep DENIED; tail -n 20 /var/log/libvirt/qemu/*.log /var/log/swtpm/libvirt/qemu/*' EXIT
mount -o remount,rw /
systemctl start apparmor.service libvirtd.socket virtlogd.socket
aa-enabled
lunfs format --size 512M --timing calm /srv/ds1.img
lunfs setup /srv/ds1.img /mnt/ds1 --yes
pool=/mnt/ds1/pool

# drive FILE FORMAT TARGET [DEVICE]
drive() {
    echo "<disk type='file' device='${4:-disk}'><driver type='$2'/><source file='$pool/$1'/>
        <target dev='$3'/></disk>"
}
# define NAME FIRMWARE DEVICES
define() {
    lunfs disk create "$pool/$1.raw" --size 16M
    virsh define /dev/stdin <<END
<domain type='qemu'><name>$1</name><memory unit='MiB'>128</memory><features><acpi/></features>
<os $2><type machine='q35'>hvm</type></os><devices>$(drive "$1.raw" raw vda)$3</devices></domain>
END
}
# start NAME: its QEMU must be confined, and must have its disk.
start() {
    virsh start "$1"
    grep 'libvirt-.* (enforce)' "/proc/$(cat "/run/libvirt/qemu/$1.pid")/attr/current"
    lunfs export list --json | grep -o '"clients":[1-9]'
    echo "enforced: $1"
}

define vhost-user-blk '' ''
lunfs vm add vhost-user-blk
start vhost-user-blk
if virsh snapshot-create-as vhost-user-blk --memspec "$pool/memory"; then exit 1; fi
virsh destroy vhost-user-blk

qemu-img create -q -f qcow2 $pool/base.qcow2 8M
qemu-img create -q -f qcow2 -F qcow2 -b $pool/base.qcow2 $pool/top.qcow2
truncate -s 1M $pool/cd.iso
define files '' "$(drive top.qcow2 qcow2 vdb)$(drive cd.iso raw sda cdrom)"
lunfs vm add files --attachment file
start files
virsh destroy files

define uefi-and-tpm "firmware='efi'" "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>"
lunfs vm add uefi-and-tpm
start uefi-and-tpm
virsh dumpxml uefi-and-tpm | grep "/run/lunfs-disks/.*\.tpm"
virsh destroy uefi-and-tpm
lunfs vm clone uefi-and-tpm clone
start clone
virsh destroy clone

if dmesg | grep DENIED | grep -e lunfs -e /mnt/ds1; then exit 1; fi
echo "all have started"
trap - EXIT
