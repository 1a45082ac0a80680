//! Finds the VMs of the sources, and opens their disks.
//!
//! Invariants:
//! - Only a VM's own file tells its current links: VMware reuses the numbers in their names.
//! - The last link of a VM that may be running is not opened.

use std::fs::File;
use std::io::{BufReader, Read as _, Write as _};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use flate2::bufread::MultiGzDecoder;
use lunfs_vmware::{DiskFile, Obstacle, Snapshot, TEXT_MAX, Vm, ovf, vmsd, vmx};

use crate::blob::{Blob, Stream};
use crate::file::ImageFile;
use crate::manifest::{self, Manifest, is_manifest, unescaped};
use crate::refusal::{NotFound, if_found};
use crate::siblings::Descriptors;
use crate::sources::{Location, OF_VMS, Opened, Sources, ends_with};
use crate::vmdk::Chain;

/// The most directories above a VM's file, the most VMs, and the most chunks of a file.
const DEPTH_MAX: usize = 4;
const VMS_MAX: usize = 10_000;
const CHUNKS_MAX: usize = 4096;
const BUFFER: usize = 1 << 20;

/// A VM. One whose file cannot be read has only that obstacle.
#[derive(Clone)]
pub struct Found {
    /// Its VMX or OVF.
    pub at: Location,
    /// What that says. Its name is never empty.
    pub vm: Vm,
}

/// The result of a search.
#[derive(Default)]
pub struct Survey {
    /// The VMs.
    pub vms: Vec<Found>,
    /// The places that may have more.
    pub skipped: Vec<String>,
}

/// A disk of a VM.
#[derive(Clone, Default)]
pub struct VmDisk {
    /// Bytes.
    pub size: u64,
    /// Its readable links: none if it is empty, or still to be unpacked.
    pub chain: Chain,
    /// The file of its last link, or the chunks of that.
    pub top: Vec<Location>,
    /// The descriptors of all its links, base first.
    pub links: Vec<Location>,
    /// Its file, if gzip has compressed that.
    pub packed: Option<Arc<dyn Blob>>,
    /// Deltas of an earlier state of its last link.
    pub orphans: Vec<String>,
    /// The files beside its last link that have later writes to it, or may have.
    pub later: Vec<String>,
    /// All its other files.
    pub others: Vec<Location>,
}

impl Survey {
    /// Searches all sources.
    pub fn of(sources: &Sources) -> Result<Survey> {
        let (mut survey, Sources(all)) = (Survey::default(), sources);
        for (source, searched) in all.iter().enumerate() {
            match searched.start.clone().map(|path| Location { source, path }) {
                Some(root) if root.path.is_empty() => survey.search(sources, &root, 0)?,
                Some(file) => survey.vms.extend(Found::read(sources, &file)),
                None => {}
            }
        }
        Ok(survey)
    }

    fn search(&mut self, sources: &Sources, dir: &Location, depth: usize) -> Result<()> {
        ensure!(depth <= DEPTH_MAX, "{} is too deep to be searched", sources.shown(dir));
        for entry in sources.store(dir).list(&dir.path)? {
            ensure!(self.vms.len() < VMS_MAX, "there are more than {VMS_MAX} VMs");
            let (at, name) = (dir.join(&entry.name), &*entry.name);
            // A filer shows old copies of all VMs in `.snapshot` and the like.
            if name.starts_with('.')
                || ["~snapshot", "#snapshot", "#recycle", "@Recently-Snapshot", "@Recycle"]
                    .contains(&name)
            {
                continue;
            }
            if entry.is_dir {
                let searched = self.search(sources, &at, depth + 1);
                self.skipped.extend(searched.err().map(|why| format!("{why:#}")));
            } else if ends_with(name, &OF_VMS) {
                self.vms.extend(Found::read(sources, &at));
            } else if ends_with(name, &[".ova"]) {
                self.skipped.push(format!("{} must be given as a source", sources.shown(&at)));
            }
        }
        Ok(())
    }
}

fn stem(at: &Location) -> &str {
    at.name().rsplit_once('.').map_or("", |(stem, _)| stem)
}

impl Found {
    /// The VMs of one file.
    pub fn read(sources: &Sources, at: &Location) -> Vec<Found> {
        let parse = || {
            let bytes = sources.open(at)?.whole(TEXT_MAX)?;
            if ends_with(&at.path, &[".ovf"]) {
                ovf::parse(&bytes)
            } else {
                Ok(vec![vmx::parse(&bytes)?])
            }
        };
        let unread = |why: anyhow::Error| {
            let obstacle = Obstacle { device: None, text: format!("{why:#}") };
            vec![Vm { obstacles: vec![obstacle], ..Vm::default() }]
        };
        let named = |mut vm: Vm| {
            if vm.name.is_empty() {
                vm.name = stem(at).into();
            }
            Found { at: at.clone(), vm }
        };
        parse().unwrap_or_else(unread).into_iter().map(named).collect()
    }

    pub(crate) fn is_ovf(&self) -> bool {
        ends_with(&self.at.path, &[".ovf"])
    }

    /// Its snapshots, oldest first, each with the links that it has frozen.
    pub fn snapshots(&self, sources: &Sources) -> Result<Vec<(Snapshot, Vec<Location>)>> {
        let list = sources.entry(&self.at.dir(), &format!("{}.vmsd", stem(&self.at)))?;
        let Some(list) = list.filter(|_| !self.is_ovf()) else { return Ok(Vec::new()) };
        let all = vmsd::parse(&sources.open(&list)?.whole(TEXT_MAX)?)
            .with_context(|| sources.shown(&list))?;
        let with_links = |snapshot: Snapshot| {
            let links = sources.resolve_existing(&list, snapshot.files.iter())?;
            Ok((snapshot, links))
        };
        all.into_iter().map(with_links).collect()
    }

    /// Opens one of its disks, and reads its headers.
    pub fn open(
        &self,
        sources: &Sources,
        disk: &lunfs_vmware::Disk,
        is_running: bool,
    ) -> Result<VmDisk> {
        let mut opened = VmDisk {
            size: disk.capacity.unwrap_or(0).div_ceil(512).saturating_mul(512),
            ..VmDisk::default()
        };
        let Some(named) = &disk.file else { return Ok(opened) };
        opened.top = self.chunks(sources, named)?;
        let (file, top) = (sources.open_joined(&opened.top)?, opened.top[0].clone());
        if named.chunk.is_some() {
            file.ensure_len(named.len.unwrap_or(0), "last chunk")?;
        }
        if file.bytes_up_to(0, 3)? == b"\x1f\x8b\x08" {
            return Ok(VmDisk { packed: Some(file), ..opened });
        }
        opened.take(sources.chain(&top, file, is_running)?);
        let beside = Descriptors::of(sources, &top.dir())?;
        opened.orphans = beside.children(top.name()).map(|(child, _)| child.into()).collect();
        let names = sources.names(&top.dir())?;
        let unexplained = beside.unexplained(top.name(), &names);
        let successors = beside.children(top.name()).filter(|(_, fits)| *fits);
        let later = successors.map(|(child, _)| child).chain(unexplained);
        opened.later = later.map(Into::into).collect();
        Ok(opened)
    }

    /// The links of each disk whose descriptors can be read, last first.
    pub fn links(&self, sources: &Sources) -> Vec<Vec<Location>> {
        let links = |file: &DiskFile| {
            let top = sources.resolve(&self.at, &file.name)?;
            let found = sources.descriptors(&top, sources.open(&top)?)?;
            anyhow::Ok(Vec::from_iter(found.into_iter().map(|link| link.at)))
        };
        self.vm.disks.iter().flat_map(|disk| &disk.file).flat_map(links).collect()
    }

    fn chunks(&self, sources: &Sources, file: &DiskFile) -> Result<Vec<Location>> {
        let find = |name: &str| match sources.resolve(&self.at, name) {
            Err(why) if self.is_ovf() && why.is::<NotFound>() => {
                if_found(sources.resolve(&self.at, &unescaped(name)))?.ok_or(why)
            }
            found => found,
        };
        let Some(len) = file.chunk else { return Ok(vec![find(&file.name)?]) };
        let chunk = |index| find(&format!("{}.{index:09}", file.name));
        let mut all = vec![chunk(0)?];
        for index in 1..CHUNKS_MAX {
            let Some(next) = if_found(chunk(index))? else { break };
            all.push(next);
        }
        for at in &all[..all.len() - 1] {
            ensure!(
                sources.open(at)?.size() == len,
                "{} is no chunk of {len} bytes",
                sources.shown(at)
            );
        }
        Ok(all)
    }

    /// Compares its OVF and its disks with the manifest, and returns the files that this lacks.
    /// `reach` gets the bytes that are read, and all of them.
    pub fn verify(
        &self,
        sources: &Sources,
        disks: &[VmDisk],
        reach: &mut dyn FnMut(u64, u64) -> Result<()>,
    ) -> Result<Vec<String>> {
        if !self.is_ovf() {
            return Ok(Vec::new());
        }
        let (dir, mut manifest) = (self.at.dir(), Manifest::default());
        let own = sources.entry(&dir, &format!("{}.mf", stem(&self.at)))?;
        let any =
            sources.names(&dir)?.into_iter().filter(|name| is_manifest(name) && own.is_none());
        for at in any.map(|name| dir.join(&name)).chain(own.clone()) {
            manifest
                .add(at.name(), &sources.open(&at)?.whole(manifest::LEN_MAX)?)
                .with_context(|| sources.shown(&at))?;
        }
        let (mut listed, mut unlisted) = (Vec::new(), Vec::new());
        let whole = |disk: &VmDisk| disk.top.first().map(|at| stem(at).to_owned());
        for disk in disks {
            let joined = whole(disk).filter(|name| disk.top.len() > 1 && manifest.lists(name));
            for at in disk.top.iter().filter(|_| joined.is_none()).chain(&disk.others) {
                match manifest.lists(at.name()) {
                    true => listed.push((at.name().to_owned(), sources.open(at)?)),
                    false => unlisted.push(at.name().into()),
                }
            }
            if let Some(name) = joined {
                listed.push((name, sources.open_joined(&disk.top)?));
            }
        }
        manifest.verify(self.at.name(), &*sources.open(&self.at)?, &mut |_| Ok(()))?;
        let (mut done, total) =
            (0, listed.iter().fold(0, |sum, (_, file)| file.size().saturating_add(sum)));
        for (name, file) in listed {
            manifest.verify(&name, &*file, &mut |len| {
                done += len;
                reach(done, total)
            })?;
        }
        Ok(unlisted)
    }
}

impl VmDisk {
    fn take(&mut self, Opened { chain, links, size, files }: Opened) {
        // VMware gives a disk the capacity in the OVF, if that is larger.
        (self.chain, self.links, self.size, self.others) =
            (chain, links, self.size.max(size), files);
    }

    /// A text that changes with the contents of its first `depth` links.
    pub fn version(&self, depth: usize) -> String {
        let names = Vec::from_iter(self.links[..depth].iter().map(Location::name)).join("/");
        self.packed
            .as_ref()
            .map_or_else(|| names + &self.chain.prefix(depth).version(), |file| file.version())
    }

    /// Unpacks it into an empty file. `admit` gets the length of each write.
    pub fn unpack(
        &mut self,
        sources: &Sources,
        into: File,
        admit: &mut dyn FnMut(u64) -> Result<()>,
    ) -> Result<()> {
        let Some(file) = &self.packed.clone() else { return Ok(()) };
        assert_eq!(into.metadata()?.len(), 0, "unpacking overwrites no data");
        let stream = Stream { file: &**file, at: 0, admit: &mut |_| Ok(()) };
        let mut stream = MultiGzDecoder::new(BufReader::with_capacity(BUFFER, stream));
        let mut piece = Vec::new();
        let failed = || format!("cannot unpack {}", file.shown());
        while (&mut stream).take(BUFFER as u64).read_to_end(&mut piece).with_context(failed)? > 0 {
            admit(piece.len() as u64)?;
            (&into).write_all(&piece).with_context(failed)?;
            piece.clear();
        }
        let file = Arc::new(ImageFile::new(into, file.shown().into(), Vec::new())?);
        let opened = sources.chain(&self.top[0], file, false)?;
        ensure!(opened.files.is_empty(), "{}: it refers to other files", failed());
        self.take(opened);
        self.chain.check().map(drop)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::testing::{Scratch, assert_fails};

    pub fn vm_with(path: &str, disk: &str) -> Found {
        let file = Some(DiskFile { name: disk.into(), ..DiskFile::default() });
        let vm =
            Vm { disks: vec![lunfs_vmware::Disk { file, ..Default::default() }], ..Vm::default() };
        Found { at: Location::default().join(path), vm }
    }

    #[test]
    fn only_a_missing_chunk_ends_a_file() {
        let (scratch, vm) = (Scratch::new("chunks", "echo >ab.000000000"), vm_with("a.ovf", "ab"));
        let file = DiskFile { name: "ab".into(), chunk: Some(1), ..DiskFile::default() };
        assert_eq!(vm.chunks(&scratch.sources(), &file).unwrap().len(), 1);
        scratch.run("touch Ab.000000001 aB.000000001");
        assert_fails(vm.chunks(&scratch.sources(), &file), "could be any of");
    }
}
