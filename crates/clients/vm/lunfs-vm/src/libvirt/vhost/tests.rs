use std::cell::RefCell;

use super::*;
use crate::libvirt::copy::{NewDisk, NewFiles};
use crate::vm::Attachment;

/// Every disk but `/m/plain` is fit, and has the serial `own`.
#[derive(Default)]
struct Volume(RefCell<String>);

impl Disks for Volume {
    fn ensure_fit(&self, disk: &str) -> Result<()> {
        require!(disk != "/m/plain", Unsupported, "it is no disk");
        Ok(())
    }

    fn serial_of(&self, _: &str) -> Result<String> {
        Ok("own".into())
    }

    fn keeps(&self, _: &str, why: &str) {
        self.0.replace(why.into());
    }
}

const DOMAIN: &str = "<domain><vcpu>2</vcpu><devices>
    <disk type='file' device='disk' snapshot='internal'>
      <driver name='qemu' type='raw' cache='none' discard='unmap' queues='2'/>
      <source file='/run/lunfs-disks/m/a, b'/>
      <serial>own</serial>
      <target dev='vda' bus='virtio'/>
      <boot order='1'/>
    </disk></devices></domain>";

fn switched(xml: &str) -> String {
    with_sockets(xml, &Volume::default()).unwrap()
}

fn switched_back(xml: &str) -> String {
    without_sockets(xml, &Volume::default()).unwrap()
}

#[test]
fn a_disk_is_switched_once_and_back_and_stays_the_same_file() {
    let new = switched(DOMAIN);
    for part in [
        "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>",
        "<disk type='vhostuser' device='disk' snapshot='no'>",
        "<driver name='qemu' type='raw' queues='2'/>",
        "path='/run/lunfs-vhost/m/a, b'><reconnect enabled='yes' timeout='1'/>",
        "<boot order='1'/>",
    ] {
        assert!(new.contains(part), "{new}");
    }
    assert_eq!(switched(&new), new);
    assert_eq!(switched_back(&new).replace("\n  <devices>", "<devices>"), DOMAIN);
    let [old, new] = [DOMAIN, &new].map(|xml| Xml::parse(xml).unwrap());
    assert_eq!((old.files(), old.disks()), (new.files(), new.disks()));
    assert_eq!(new.files()[0].attachment, Attachment::Export("/m/a, b".into()));
    assert_eq!(Vec::from_iter(new.sockets()), ["/run/lunfs-vhost/m/a, b"]);
    ensure_reconnects(&new.layers().next().unwrap()).unwrap();
}

#[test]
fn a_disk_that_would_lose_something_keeps_its_file_export_with_the_reason() {
    let long = "d".repeat(89);
    for (old, new, reason) in [
        ("bus='virtio'", "bus='scsi'", "bus virtio"),
        ("dev='vda' bus='virtio'", "dev='sda'", "bus virtio"),
        ("type='raw'", "type='qcow2'", "not raw"),
        ("'internal'", "'no'", "snapshot='no'"),
        ("device='disk'", "device='lun'", "device='lun'"),
        ("cache='none'", "cache='directsync'", "cache='directsync'"),
        ("discard='unmap'", "discard='ignore'", "discard='ignore'"),
        ("queues='2'", "error_policy='stop'", "error_policy='stop'"),
        ("queues='2'", "of_next_year='on'", "of_next_year"),
        ("<boot", "<iotune><total_iops_sec>9</total_iops_sec></iotune><boot", "<iotune>"),
        ("<boot", "<readonly/><boot", "<readonly>"),
        ("<boot", "<shareable/><boot", "<shareable>"),
        ("<boot", "<blockio logical_block_size='4096'/><boot", "<blockio>"),
        ("<boot", "<backingStore><source file='/b'/></backingStore><boot", "<backingStore>"),
        ("b'/>", "b'><encryption format='luks'/></source>", "<encryption>"),
        ("b'/>", "b' startupPolicy='optional'/>", "startupPolicy"),
        (">own<", ">other<", "serial other"),
        ("a, b", "plain", "no disk"),
        ("a, b", &long, "91 bytes"),
        ("a, b", "r&#38;d", "contains '&'"),
        ("a, b", "bob&#39;s", "cannot store"),
        ("<vcpu>2", "<vcpu>257", "processors"),
        ("<vcpu>", "<launchSecurity type='sev'/><vcpu>", "private"),
        ("<vcpu>", "<cpu><numa><cell memAccess='private'/></numa></cpu><vcpu>", "private"),
        ("<vcpu>", "<memoryBacking><access mode='private'/></memoryBacking><vcpu>", "private"),
        ("<vcpu>", "<memoryBacking><source type='file'/></memoryBacking><vcpu>", "type file"),
    ] {
        let xml = DOMAIN.replace(old, new);
        let volume = Volume::default();
        assert_eq!(with_sockets(&xml, &volume).unwrap(), xml);
        assert!(volume.0.borrow().contains(reason), "{new}: {}", volume.0.borrow());
    }
}

#[test]
fn a_switched_domain_gets_one_guard_in_a_free_slot_also_if_it_had_its_sockets_already() {
    let used = "<video><address type='pci' bus='0x00' slot='0x19' function='0x0'/></video>";
    let new = switched(&DOMAIN.replace("</devices>", &format!("{used}</devices>")));
    assert!(new.contains("slot='0x18' function='7'"), "{new}");
    let xml = Xml::parse(&new).unwrap();
    assert!(xml.refuses_snapshots());
    let older = xml.edited(Vec::from_iter(snapshot_guard::removal(&xml)));
    assert!(!Xml::parse(&older).unwrap().refuses_snapshots());
    assert_eq!(switched(&older), new);
}

#[test]
fn what_only_tunes_qemu_is_dropped() {
    let options = "io='native' iothread='1'><iothreads><iothread id='1'/></iothreads></driver>";
    let xml = DOMAIN.replace("queues='2'/>", &format!("queues='2' {options}"));
    assert_eq!(switched(&xml.replace("<boot", "<backingStore/><boot")), switched(DOMAIN));
}

#[test]
fn the_memory_keeps_its_options_and_stays_shared_for_other_devices() {
    let huge = DOMAIN.replace("<vcpu>", "<memoryBacking><hugepages/></memoryBacking><vcpu>");
    let shared = "<memoryBacking><hugepages/><access mode='shared'/></memoryBacking>";
    assert!(switched_back(&switched(&huge)).contains(shared));
    let directory = "<filesystem><driver type='virtiofs'/></filesystem></devices>";
    let xml = switched(&DOMAIN.replace("</devices>", directory));
    assert!(switched_back(&xml).contains("<access mode='shared'/>"));
    let disk = &DOMAIN[DOMAIN.find("<disk").unwrap()..DOMAIN.find("</devices>").unwrap()];
    assert!(switched(disk).starts_with("<disk type='vhostuser'"));
    assert_eq!(switched_back(&switched(disk)), disk);
}

#[test]
fn a_copy_gets_the_socket_of_its_own_disk_or_else_its_file_export() {
    let original = switched(DOMAIN);
    let copy = |path: &str| {
        let disks = vec![NewDisk { named: Some("/m/a, b"), stored_as: None, path: path.into() }];
        Xml::parse(&original).unwrap().of_copy(&NewFiles {
            disks,
            variables: None,
            tpm: None,
            keeps_shared: false,
        })
    };
    assert_eq!(copy("/n/c"), original.replace("/m/a, b", "/n/c"));
    let long = "/n".repeat(46);
    assert!(copy(&long).contains(&format!("<source file='/run/lunfs-disks{long}'/>")));
}
