//! Names and addresses in a bed, and the shell scripts that set up its guests.
//!
//! Path P of machine M is a network of its own, in which the array has the address 1.

use super::{LUN, Layout, PATHS, Settings, agent};

/// The iSCSI name of the array.
pub const TARGET: &str = "iqn.2026-01.test.lunfs:array";
/// The port of LIO's portals.
pub const ISCSI_PORT: u16 = 3260;

/// Queueing lets a machine ride out a cut of both paths. The cloud kernel has no ALUA handler.
pub const MULTIPATH_CONF: &str = "defaults {
    user_friendly_names yes
    find_multipaths no
    polling_interval 2
}
devices {
    device {
        vendor .*
        product .*
        hardware_handler 0
        path_grouping_policy multibus
        no_path_retry queue
    }
}
";

/// Waits until the map has two active paths that answer.
pub const WAIT_FOR_PATHS: &str = "map=$(basename $(readlink /dev/mapper/mpatha))
    until [ $(dmsetup status $(cat /sys/block/$map/dm/name) | grep -o ':[0-9]* A' | wc -l) = 2 ]
    do sleep 0.2; done
    for path in $(ls /sys/block/$map/slaves); do
        until sg_turs /dev/$path > /dev/null 2>&1; do sleep 0.2; done
    done";

/// Large frames on the links to LIO save most of the emulated interrupts.
const LINK_MTU: u32 = 32_000;

/// The iSCSI name of machine `number`.
pub fn initiator(number: u8) -> String {
    format!("iqn.2026-01.test.lunfs:m{number}")
}

/// The hardware ID of machine `number`.
pub fn product_uuid(number: u8) -> String {
    format!("6c756e66-7300-4000-8000-{number:012x}")
}

/// The first three bytes of the addresses on a path between guests.
pub fn path_network(number: u8, path: u8) -> String {
    format!("10.{number}.{path}")
}

/// The array's address on a path.
pub fn portal(layout: Layout, number: u8, path: u8) -> String {
    match layout {
        Layout::Own | Layout::Lio => format!("{}.1", path_network(number, path)),
        Layout::Solo => format!("127.{number}.{path}.1"),
    }
}

/// The control group of a machine in the solo layout.
pub fn cgroup(number: u8) -> String {
    format!("/sys/fs/cgroup/m{number}")
}

/// Exports `/dev/vda` through LIO, with a portal group for each path.
pub fn lio(settings: &Settings) -> String {
    let Settings { layout, machines, .. } = *settings;
    let mut script = format!(
        "mount -t configfs configfs /sys/kernel/config
        store=/sys/kernel/config/target/core/iblock_0/lun
        mkdir -p $store
        echo udev_path=/dev/vda > $store/control
        echo 6c756e66-7300-4000-8000-000000000000 > $store/wwn/vpd_unit_serial
        echo 1 > $store/enable
        echo 1 > $store/attrib/emulate_tpu
        echo {} > $store/attrib/emulate_pr\n",
        u8::from(settings.has_reservations)
    );
    let links = (1..=machines).flat_map(|number| PATHS.map(|path| (number, path)));
    for ((number, path), index) in links.zip(1..) {
        let portal = portal(layout, number, path);
        if layout == Layout::Lio {
            script += &interface(index, &portal, LINK_MTU);
        }
        script += &format!("mkdir -p {}/np/{portal}:{ISCSI_PORT}\n", portal_group(path));
    }
    for group in PATHS.map(portal_group) {
        script += &format!(
            "cd {group}
            mkdir lun/lun_0
            ln -s $store lun/lun_0/store
            echo 0 > attrib/authentication
            echo 0 > attrib/demo_mode_write_protect
            echo 1 > attrib/generate_node_acls
            echo 1 > attrib/cache_dynamic_acls
            echo 1 > enable\n"
        );
    }
    script
}

/// Gives a guest its identity and addresses, and starts udevd and iscsid.
pub fn machine(layout: Layout, number: u8) -> String {
    let mtu = if layout == Layout::Lio { LINK_MTU } else { 1500 };
    let interfaces =
        PATHS.map(|path| interface(path, &format!("{}.2", path_network(number, path)), mtu));
    format!(
        "hostname m{number}
        echo {} > /etc/machine-id
        {}
        systemd-udevd --daemon --resolve-names=never --children-max=2 > /var/log/udevd 2>&1
        {}",
        machine_id(number),
        interfaces.concat(),
        iscsid(&initiator(number)),
    )
}

/// Logs in on both paths and starts multipathd, which then creates the map in one step.
pub fn multipath_login(layout: Layout, number: u8, ports: [u16; 2]) -> String {
    format!(
        "{}
        until [ -e /run/udev/data/b8:0 -a -e /run/udev/data/b8:16 ]; do sleep 0.2; done
        setsid multipathd -d > /var/log/multipathd 2>&1 &
        until [ -b {LUN} ]; do sleep 0.2; done
        {WAIT_FOR_PATHS}",
        login(layout, number, ports, "default")
    )
}

/// Starts what the machines of the solo layout share.
pub fn solo_common() -> String {
    format!("mount -t cgroup2 cgroup2 /sys/fs/cgroup\n{}", iscsid(&initiator(0)))
}

/// Logs in as machine `number` of the solo layout and creates its map. multipathd would merge the
/// paths of all machines, because they lead to the same LUN.
pub fn solo_login(number: u8) -> String {
    format!(
        "mkdir -p /etc/iscsi/ifaces /var/lib/iscsi/ifaces {cgroup}
        printf 'iface.transport_name = tcp\\niface.initiatorname = {initiator}\\n' |
            tee /var/lib/iscsi/ifaces/m{number} > /etc/iscsi/ifaces/m{number}
        {login}
        {paths}
        until [ $(paths | wc -l) = 2 ]; do sleep 0.2; done
        disk=$(paths | head -n 1)
        wwid=$(/lib/udev/scsi_id -g -u /dev/$disk)
        table=\"0 $(cat /sys/block/$disk/size) multipath 1 queue_if_no_path 0 1 1\"
        table=\"$table service-time 0 2 0\"
        for disk in $(paths); do table=\"$table /dev/$disk\"; done
        dmsetup create m{number} --noudevsync --uuid mpath-$wwid-m{number} --table \"$table\" \\
            --major $(awk '/device-mapper/ {{ print $1 }}' /proc/devices) --minor {number}",
        cgroup = cgroup(number),
        initiator = initiator(number),
        login = login(Layout::Solo, number, [ISCSI_PORT; 2], &format!("m{number}")),
        paths = solo_paths(number),
    )
}

/// Starts the agent of a machine of the solo layout, in new namespaces and with a new boot ID.
pub fn solo_boot(number: u8) -> String {
    format!(
        "cat > /tmp/m{number}.sh <<'END'
        set -e
        hostname m{number}
        for dir in /run /tmp /mnt /var/log /dev/mapper; do mount -t tmpfs tmpfs $dir; done
        ln -s ../dm-{number} {LUN}
        mknod /dev/mapper/control c 10 236
        cat /proc/sys/kernel/random/uuid > /run/boot_id
        echo {id} > /run/machine-id
        echo {uuid} > /run/product_uuid
        touch /etc/machine-id
        mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
        mount --bind /run/machine-id /etc/machine-id
        mount --bind /run/product_uuid /sys/class/dmi/id/product_uuid
        xtask san-guest agent {port}
        exit\nEND
        : > /tmp/m{number}.out
        (echo 0 > {cgroup}/cgroup.procs
         exec setsid unshare -m -u -p -f --mount-proc sh /tmp/m{number}.sh
        ) >> /tmp/m{number}.out 2>&1 &
        until grep -q listening /tmp/m{number}.out; do
            kill -0 $! || {{ cat /tmp/m{number}.out; exit 1; }}
            sleep 0.2
        done",
        id = machine_id(number),
        uuid = product_uuid(number),
        port = agent::PORT + u16::from(number),
        cgroup = cgroup(number),
    )
}

/// Drops or passes the packets of a path in the solo layout.
pub fn solo_link(number: u8, path: u8, is_up: bool) -> String {
    let route = format!("blackhole {}/32 table 255", portal(Layout::Solo, number, path));
    if is_up {
        format!("ip route del {route} || true")
    } else {
        format!("ip route replace {route}")
    }
}

/// Defines the shell function `paths`, which lists the disks of a machine of the solo layout.
fn solo_paths(number: u8) -> String {
    format!(
        "paths() {{
            for session in /sys/class/iscsi_session/*; do
                read name < $session/initiatorname || continue
                [ \"$name\" != {} ] || ls $session/device/target*/*/block 2> /dev/null || true
            done
        }}",
        initiator(number)
    )
}

fn machine_id(number: u8) -> String {
    format!("6c756e6673{number:022x}")
}

fn portal_group(path: u8) -> String {
    format!("/sys/kernel/config/target/iscsi/{TARGET}/tpgt_{path}")
}

fn interface(index: u8, address: &str, mtu: u32) -> String {
    format!("ifconfig eth{index} {address} netmask 255.255.255.0 mtu {mtu} up\n")
}

fn iscsid(initiator: &str) -> String {
    format!(
        "echo InitiatorName={initiator} > /etc/iscsi/initiatorname.iscsi
        setsid iscsid -f > /var/log/iscsid 2>&1 &\n"
    )
}

/// No discovery: `lunfs-array` does not know the addresses under which guests reach it.
fn login(layout: Layout, number: u8, ports: [u16; 2], interface: &str) -> String {
    let node = format!("iscsiadm -m node -T {TARGET} -I {interface}");
    let records = PATHS
        .iter()
        .zip(ports)
        .map(|(path, port)| format!("{node} -p {}:{port} -o new\n", portal(layout, number, *path)));
    format!(
        "{}until grep -q ISCSIADM /proc/net/unix; do sleep 0.2; done\n{node} --login",
        records.collect::<String>()
    )
}
