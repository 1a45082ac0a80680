//! Targets for the files of VMware: the texts that describe a VM, and a store with all its files.

use std::sync::Arc;

use anyhow::Result;
use lunfs_harness::vmdk::Delta;
use lunfs_image::manifest::Manifest;
use lunfs_image::sources::{Source, Sources};
use lunfs_image::store::Archive;
use lunfs_image::survey::Survey;
use lunfs_image::vmdk::Chain;
use lunfs_vm::translate::{Connection, Devices, Placement, libvirt, proxmox};
use lunfs_vmware::{Sectors, ovf, vmsd, vmx};

use crate::import::{expanded, in_memory, seal_tar, seeds};

const VMX: &str = "config.version=8\nscsi0:0.present=TRUE\nscsi0:0.fileName=\"c.vmdk\"\n\
                   annotation=\"<a>|0Aargs: b\"\nethernet0.present=TRUE\nfirmware=efi\n";
const VMSD: &str = "snapshot0.uid=1\nsnapshot0.displayName=a\nsnapshot0.disk0.fileName=a.vmdk\n";
const MANIFEST: &str = "SHA1(a.vmdk)= da39a3ee5e6b4b0d3255bfef95601890afd80709\n";

/// VMX, VMSD, OVF and manifest. Whatever they say, their texts add no setting to a configuration.
pub fn texts(input: &[u8]) {
    drop((vmsd::parse(input), Manifest::default().add("a.mf", input)));
    for vm in vmx::parse(input).into_iter().chain(ovf::parse(input).unwrap_or_default()) {
        for devices in [Devices::Common, Devices::Vmware, Devices::Virtio] {
            let at = |disk: &str| Placement {
                name: "a".into(),
                disks: vec![disk.into(); vm.disks.len()],
                connections: vec![Connection::Default; vm.nics.len()],
                devices,
                ..Placement::default()
            };
            if let Ok(domain) = libvirt::domain(&vm, &at("/a")) {
                let xml = roxmltree::Document::parse(&domain.text).expect("a domain is XML");
                assert_eq!(
                    xml.descendants().filter(|it| it.has_attribute("file")).count(),
                    vm.disks.len()
                );
            }
            if let Ok(config) = proxmox::config(&vm, &at("ds:100/a.raw")) {
                let has_sectors = vm.disks.iter().any(|disk| disk.sectors != Sectors::default());
                let count = |start| config.text.lines().filter(|it| it.starts_with(start)).count();
                assert_eq!([count("args"), count("[")], [usize::from(has_sectors), 0]);
            }
        }
    }
}

/// One of each.
pub fn text_seeds() -> Vec<Vec<u8>> {
    [VMX, VMSD, MANIFEST, &lunfs_harness::vmdk::ovf(&["ovf:href='c.vmdk'"])].map(Into::into).into()
}

/// A tar archive, described like the files of `import`.
pub fn store(input: &[u8]) {
    drop(read_all(input));
}

/// Returns the number of disks.
fn read_all(input: &[u8]) -> Result<usize> {
    let (mut bytes, mut count) = (expanded(input), 0);
    seal_tar(&mut bytes);
    let sources = &Sources(vec![Source::of(Archive::open(Arc::new(in_memory(&bytes)))?)]);
    for found in Survey::of(sources)?.vms {
        drop(found.snapshots(sources));
        for disk in &found.vm.disks {
            let opened = found.open(sources, disk, false)?;
            read(&opened.chain)?;
            drop(found.verify(sources, &[opened], &mut |_, _| Ok(())));
            count += 1;
        }
    }
    Ok(count)
}

/// A chain differs from each of its prefixes only where it says so.
pub(crate) fn read(chain: &Chain) -> Result<()> {
    chain.check()?;
    let start = |depth| {
        let (prefix, mut bytes) =
            (chain.prefix(depth), vec![0; chain.size().min(1 << 16) as usize]);
        let len = prefix.size().min(bytes.len() as u64) as usize;
        prefix.read(0, &mut bytes[..len]).map(|()| bytes)
    };
    let new = start(chain.depth())?;
    for since in 0..chain.depth() {
        let (mut old, first) = (start(since)?, chain.next_change(since, 0)?);
        for range in chain.changes(since, &(0..new.len() as u64))? {
            let range = first.clamp(range.start, range.end) as usize..range.end as usize;
            old[range.clone()].copy_from_slice(&new[range]);
        }
        assert!(old == new, "a change since link {since} is not reported");
    }
    Ok(())
}

/// A VMX and an OVF with a chain of all three kinds of links.
pub fn store_seeds() -> Vec<Vec<u8>> {
    let state = |at| Vec::from_iter((0..8192).map(|it| u8::from(it == at)));
    let link = |parent: &str, extent: &str| {
        format!("CID=1\n{parent}\ncreateType=a\nRW 16 {extent}").into()
    };
    let mut archive = tar::Builder::new(Vec::new());
    for (name, bytes) in [
        ("a.vmx", VMX.into()),
        ("a.vmsd", VMSD.into()),
        ("a.mf", MANIFEST.into()),
        ("a.ovf", text_seeds().remove(3)),
        ("a.vmdk", link("", "VMFS \"a\"")),
        ("b.vmdk", link("parentCID=1\nparentFileNameHint=a.vmdk", "VMFSSPARSE \"b\"")),
        ("c.vmdk", link("parentCID=1\nparentFileNameHint=b.vmdk", "SESPARSE \"c\"")),
        ("a", state(0)),
        ("b", Delta::Vmfs.between(&state(0), &state(600))),
        ("c", Delta::Se.between(&state(600), &state(5000))),
    ] {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, &bytes[..]).expect("room in memory");
    }
    let bytes = archive.into_inner().expect("an archive");
    let used = (0..).step_by(64).zip(bytes.chunks(64)).filter(|it| it.1 != [0; 64]);
    let seed = seeds::file(bytes.len() as u32, &Vec::from_iter(used));
    assert_eq!(read_all(&seed).expect("the seed is valid"), 2);
    vec![seed]
}
