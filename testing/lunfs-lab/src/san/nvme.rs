//! The shell scripts that set up the NVMe/TCP target of Linux and its hosts in guests.
//!
//! A kernel merges all its controllers of one subsystem into one disk, whatever their host IDs. So
//! several machines in one guest need native multipath turned off, and have one path each.

use super::setup::{portal, product_uuid};
use super::{Layout, PATHS, Settings};

/// The kernel option that gives each controller a disk of its own.
pub const NO_MULTIPATH: &str = "nvme_core.multipath=N";

const SUBSYSTEM: &str = "nqn.2026-01.test.lunfs:array";
/// Path P leads to the Pth TCP port after this one.
const PORT_BASE: u16 = 4419;

/// The namespace on machine `number`.
pub fn lun(layout: Layout, number: u8) -> String {
    format!("/dev/nvme{}n1", if layout.is_solo() { number - 1 } else { 0 })
}

/// Exports the store as a namespace, with a port for each path.
pub fn target(settings: &Settings) -> String {
    let mut script = format!(
        "subsystem=/sys/kernel/config/nvmet/subsystems/{SUBSYSTEM}
        mkdir -p $subsystem/namespaces/1
        echo 1 > $subsystem/attr_allow_any_host
        cd $subsystem/namespaces/1
        echo -n {} > device_path
        echo {} > resv_enable
        echo 1 > enable\n",
        settings.store(),
        u8::from(settings.has_reservations)
    );
    for path in PATHS {
        script += &format!(
            "mkdir /sys/kernel/config/nvmet/ports/{path}
            cd /sys/kernel/config/nvmet/ports/{path}
            echo tcp > addr_trtype
            echo ipv4 > addr_adrfam
            echo 0.0.0.0 > addr_traddr
            echo {} > addr_trsvcid
            ln -s $subsystem subsystems/\n",
            PORT_BASE + u16::from(path)
        );
    }
    script
}

/// Connects machine `number` on `paths`, under its own host ID. Its controllers reconnect for ever,
/// so that requests wait while all paths are down.
pub fn connect(layout: Layout, number: u8, paths: &[u8]) -> String {
    let id = product_uuid(number);
    let host = format!("hostid={id},hostnqn=nqn.2014-08.org.nvmexpress:uuid:{id}");
    let connections = paths.iter().map(|path| {
        let (address, port) = (portal(layout, number, *path), PORT_BASE + u16::from(*path));
        format!(
            "echo transport=tcp,traddr={address},trsvcid={port},nqn={SUBSYSTEM},{host},\
             ctrl_loss_tmo=-1,reconnect_delay=2 > /dev/nvme-fabrics\n"
        )
    });
    let lun = lun(layout, number);
    format!("{}until [ -b {lun} ]; do sleep 0.2; done", connections.collect::<String>())
}

/// Waits until all controllers of machine `number` are connected.
pub fn wait_for_paths(number: u8) -> String {
    format!(
        "for id in $(grep -l {} /sys/class/nvme/*/hostid); do
            until grep -q live $(dirname $id)/state; do sleep 0.2; done
        done",
        product_uuid(number)
    )
}
