//! Opens the backing chain of an image and builds QEMU's block graph for it.
//!
//! An image names its backing file, extents and data file. Its author could name any file on this
//! server, which a guest would then read. An untrusted image may therefore refer only to files in
//! or below its directory. Every file in the graph is already open, so QEMU resolves no names.
//!
//! The owner of an image can modify it after the check. QEMU follows names in qcow2 and VMDK
//! headers, so it reads the header from a copy in memory and only the rest from the image:
//!
//! ```text
//! qcow2 -> vmdk, a descriptor of two flat extents -> | copy of the header | rest of the image |
//! ```

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::PathHandle;
use serde_json::{Value, json};

use crate::blob::Blob;
use crate::detect::{self, HEAD, Kind, format_name, kind};
use crate::file::{ImageFile, IsDisk, find, memory};
use crate::parts::{Naming, ensure_not_part};
use crate::refusal::{NotFound, Reason};
use crate::vmdk::{self, Chain, Descriptor, Link, TITLE};
use crate::{parallels, qcow, raw, vdi, vhd, vhdx};

/// Maximum length of a backing chain.
const LAYERS_MAX: usize = 200;
/// Maximum number of files per image.
const FILES_MAX: usize = 800;
/// The largest qcow2 cluster, which contains the header. VMDK headers are shorter.
const HEADER_MAX: usize = 2 << 20;

/// Where the other files of an image may be.
#[derive(Clone)]
pub enum Scope {
    /// Nowhere: the image must be self-contained.
    SelfContained,
    /// In these directories, or below them.
    Below(Vec<PathBuf>),
    /// Anywhere.
    Trusted,
}

/// An image with all its files.
pub struct Graph {
    scope: Scope,
    is_disk: IsDisk,
    /// The root node for QEMU.
    pub node: Value,
    /// Images whose reference counts `qemu-img check` can compare.
    pub counted: Vec<Value>,
    /// Its VMDK layers, which are the lowest.
    links: Chain,
    is_vmdk: bool,
    files: Vec<Arc<ImageFile>>,
    checks: Vec<Check>,
}

/// A pending check. Files are indices into `Graph::files`.
enum Check {
    Qcow { header: qcow::Header, file: usize, data: Option<usize> },
    Parallels(usize),
    Vdi(usize),
    Vhdx(usize),
}

impl Graph {
    /// Opens an image and every file that it refers to.
    pub fn of(file: ImageFile, driver: &str, scope: Scope, is_disk: IsDisk) -> Result<Graph> {
        let (files, checks, counted) = (Vec::new(), Vec::new(), Vec::new());
        let (links, is_vmdk) = (Chain::default(), driver == "vmdk");
        let mut graph =
            Graph { scope, links, is_vmdk, is_disk, node: Value::Null, counted, files, checks };
        graph.node = graph.layer(file, driver, 0)?;
        Ok(graph)
    }

    /// Ensures that all data referenced by the image's tables is present.
    pub fn check(&self) -> Result<()> {
        self.links.check()?;
        self.checks.iter().try_for_each(|check| match check {
            Check::Qcow { header, file, data } => {
                header.check(&self.files[*file], data.map(|data| &*self.files[data]))
            }
            Check::Parallels(file) => parallels::check(&self.files[*file]),
            Check::Vdi(file) => vdi::check(&self.files[*file]),
            Check::Vhdx(file) => vhdx::check(&self.files[*file]),
        })
    }

    /// The top layer without its backing chain, as `qemu-img info` requires.
    pub fn top(&self) -> Value {
        let mut top = self.node.clone();
        if let Some(backing) = top.get_mut("backing") {
            *backing = Value::Null;
        }
        top
    }

    /// The file of a raw image, unless that is a device, whose changes cannot be detected.
    pub fn raw_file(&self) -> Option<&ImageFile> {
        let is_whole =
            |file: &&ImageFile| self.node == json!({ "driver": "raw", "file": file.node() });
        self.files().next().filter(is_whole).filter(|_| self.node["file"]["driver"] == "file")
    }

    /// The chain of a VMDK, which is read without QEMU: that refuses the deltas of ESXi 8.
    pub fn vmdk_chain(&self) -> Option<&Chain> {
        self.is_vmdk.then_some(&self.links)
    }

    /// Refuses a chain of VMDKs that differ in their capacities.
    pub fn ensure_sizes_agree(&self) -> Result<()> {
        self.links.ensure_sizes_agree()
    }

    fn files(&self) -> impl Iterator<Item = &ImageFile> {
        self.files.iter().map(|file| &**file)
    }

    /// The stamps of its files.
    pub fn stamps(&self) -> Vec<(u64, Option<(i64, i64)>)> {
        self.files().filter_map(ImageFile::stamp).collect()
    }

    /// Ensures that no file was modified since it was opened.
    pub fn ensure_unchanged(&self) -> Result<()> {
        self.files().try_for_each(ImageFile::ensure_unchanged)
    }

    /// The path given to QEMU and the display name of each file.
    pub fn names(&self) -> impl Iterator<Item = (String, &str)> {
        self.files.iter().map(|file| (file.handle(), &*file.shown))
    }

    fn add(&mut self, file: impl Into<Arc<ImageFile>>) -> Result<usize> {
        ensure!(self.files.len() < FILES_MAX, "it has more than {FILES_MAX} files");
        self.files.push(file.into());
        Ok(self.files.len() - 1)
    }

    /// Builds a node that reads `header` from memory and the rest from the file. QEMU opens the
    /// file itself, so it still sees the image locks of other processes.
    fn with_header(&mut self, file: &ImageFile, header: &[u8]) -> Result<Value> {
        let (shown, copied) = (&file.shown, header.len() as u64 / 512);
        if file.len <= header.len() as u64 {
            bail!(Reason::Truncated.error(format!("{shown} is truncated: it has only a header")));
        }
        let rest = file.len.div_ceil(512) - copied;
        let copy = in_memory(header, file)?;
        let text = format!(
            "{TITLE}\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n\
             RW {copied} FLAT \"{}\" 0\nRW {rest} FLAT \"{}\" {copied}\n",
            copy.handle(),
            file.handle()
        );
        let text = in_memory(text.as_bytes(), file)?;
        let node = json!({ "driver": "vmdk", "file": text.node(), "backing": null });
        self.add(copy)?;
        self.add(text)?;
        Ok(node)
    }

    fn layer(&mut self, mut file: ImageFile, driver: &str, depth: usize) -> Result<Value> {
        file.is_guessed &= !is_named_as(&file.shown, driver);
        ensure!(depth < LAYERS_MAX, "the backing chain has more than {LAYERS_MAX} images");
        match driver {
            "qcow2" | "qcow" | "qed" => self.qcow(file, driver, depth),
            "vmdk" => self.vmdk(file, depth),
            "vpc" => {
                let node = vhd::node(&file)?;
                self.add(file)?;
                Ok(node)
            }
            _ => {
                let node = json!({ "driver": driver, "file": file.node() });
                let file = self.add(file)?;
                match driver {
                    "vdi" => self.checks.push(Check::Vdi(file)),
                    "parallels" => self.checks.push(Check::Parallels(file)),
                    "vhdx" => self.checks.push(Check::Vhdx(file)),
                    _ => {}
                }
                Ok(node)
            }
        }
    }

    fn qcow(&mut self, file: ImageFile, driver: &str, depth: usize) -> Result<Value> {
        let start = file.copy_of_start(HEADER_MAX)?;
        let header = qcow::Header::of(&start, driver)?;
        let is_left = header.backing.as_ref().is_some_and(|(name, _)| self.is_left_to_qemu(name));
        let inner = header.for_qemu(&start.bytes_up_to(0, HEADER_MAX)?, is_left);
        let inner = self.with_header(&file, &inner)?;
        // An explicit null stops QEMU from opening a backing file by name.
        let mut node = json!({ "driver": driver, "file": inner, "backing": null });
        let mut data = None;
        if let Some(name) = &header.data_file {
            let inner = self.open_referenced(&file, name, "data file")?;
            node["data-file"] = inner.node();
            data = Some(self.add(inner)?);
        }
        if driver == "qcow2" && !header.is_dirty {
            self.counted.push(node.clone());
        }
        if let Some((name, format)) = &header.backing {
            if is_left {
                node.as_object_mut().map(|node| node.remove("backing"));
            } else {
                let backing = self.open_referenced(&file, name, "backing file")?;
                node["backing"] = self.backing(backing, format.as_deref(), depth)?;
            }
        }
        let file = self.add(file)?;
        self.checks.push(Check::Qcow { header, file, data });
        Ok(node)
    }

    fn backing(
        &mut self,
        mut file: ImageFile,
        declared: Option<&str>,
        depth: usize,
    ) -> Result<Value> {
        let driver = format_of(&file, declared)?;
        file.is_guessed = declared.is_none();
        if driver == "raw" && !file.is_raw {
            raw::check(&file.shown, &file.bytes_up_to(0, HEAD)?, file.len, raw::JOIN)?;
            // The overlay implies a complete disk, which outweighs a merely numbered name.
            ensure_not_part(&file, Naming::Word, raw::JOIN)?;
        }
        self.layer(file, driver, depth + 1)
    }

    /// Network and JSON backing names are passed to QEMU, for trusted images only.
    fn is_left_to_qemu(&self, name: &[u8]) -> bool {
        matches!(self.scope, Scope::Trusted) && path_of(name).is_none()
    }

    fn vmdk(&mut self, file: ImageFile, depth: usize) -> Result<Value> {
        let (descriptor, file) = (Descriptor::of(&file)?, Arc::new(file));
        let mut backing = Value::Null;
        if let Some(name) = &descriptor.parent {
            let parent = self.open_encoded(&descriptor, &file, name, "parent")?;
            backing = self.backing(parent, Some("vmdk"), depth)?;
        }
        let mut extents = Vec::new();
        let inner = match descriptor.is_embedded {
            true => {
                self.with_header(&file, &vmdk::header_for_qemu(&file.bytes_up_to(0, HEADER_MAX)?))?
            }
            false => self.extents(&file, &descriptor, &mut extents)?,
        };
        self.add(Arc::clone(&file))?;
        self.links.push(Link::open(descriptor, file, &mut |_| Ok(extents.remove(0)))?)?;
        Ok(json!({ "driver": "vmdk", "file": inner, "backing": backing }))
    }

    /// Opens all extents, and returns the node of a descriptor that refers to the open files.
    fn extents(
        &mut self,
        owner: &ImageFile,
        descriptor: &Descriptor,
        opened: &mut Vec<Arc<dyn Blob>>,
    ) -> Result<Value> {
        let mut names = Vec::new();
        for extent in &descriptor.extents {
            let file = match extent.kind.as_str() {
                "ZERO" => {
                    let zeroes = memory("zeroes")?;
                    zeroes.set_len(extent.sectors.saturating_mul(512))?;
                    ImageFile::new(zeroes, "zeroes".into(), Vec::new())?
                }
                _ => self.open_encoded(descriptor, owner, &extent.name, "extent")?,
            };
            // QEMU rereads the extent's header, which could by then refer to other files.
            if extent.kind == "SPARSE" && !matches!(self.scope, Scope::Trusted) {
                file.ensure_changes_detectable()?;
            }
            names.push(file.handle());
            let file = self.add(file)?;
            if extent.kind != "ZERO" {
                opened.push(self.files[file].clone());
            }
        }
        let text = self.add(in_memory(descriptor.with_files(&names)?.as_bytes(), owner)?)?;
        Ok(self.files[text].node())
    }

    /// Opens a file that `owner` refers to by a name in the descriptor's encoding.
    fn open_encoded(
        &self,
        descriptor: &Descriptor,
        owner: &ImageFile,
        name: &[u8],
        role: &str,
    ) -> Result<ImageFile> {
        descriptor.find(name, |name| self.open_referenced(owner, name.as_bytes(), role))
    }

    /// Opens a file that `owner` refers to, if its location is permitted.
    fn open_referenced(&self, owner: &ImageFile, name: &[u8], role: &str) -> Result<ImageFile> {
        let shown = encode(OsStr::from_bytes(name));
        let owner_shown = &owner.shown;
        if owner.dirs.is_empty() || matches!(self.scope, Scope::SelfContained) {
            bail!(Reason::ExternalFiles.error(format!(
                "{owner_shown} refers to other files, which could be any file on this server \
                 ({role} {shown})"
            )));
        }
        let is_trusted = matches!(self.scope, Scope::Trusted);
        if owner.is_guessed && !is_trusted {
            bail!(
                "{owner_shown} has an image header that refers to {shown}, and a guest can write \
                 such a header. If it is a raw disk, add --from-format raw. Otherwise name its \
                 format by that option, or by an extension such as .qcow2"
            );
        }
        let trust = "This could expose a file of this server to the guest. If you trust the \
                     image, add --from-trusted";
        let Some(path) = path_of(name).filter(|path| !path.as_os_str().is_empty()) else {
            bail!("{owner_shown} names {shown} as its {role}, which is not a file path. {trust}");
        };
        let (found, path) = match find_in(&owner.dirs, path) {
            Err(why) if why.is::<NotFound>() => bail!(NotFound(format!(
                "{owner_shown} lacks its {role}, expected in its directory: {why:#}"
            ))),
            found => found.with_context(|| format!("cannot open the {role} of {owner_shown}"))?,
        };
        match &self.scope {
            Scope::Below(roots) if !roots.iter().any(|root| is_below(root, found.name())) => bail!(
                "{owner_shown} names {shown} as its {role}, which is outside its directory. \
                 {trust}"
            ),
            _ => {
                let dirs = path.parent().map(Path::to_owned).into_iter().collect();
                ImageFile::open(&found, dirs, self.is_disk)
            }
        }
    }
}

/// Whether the extension of a file says this format.
fn is_named_as(name: &str, driver: &str) -> bool {
    let extension = Path::new(name).extension().unwrap_or_default();
    extension.eq_ignore_ascii_case(driver)
        || driver == "qcow2" && extension.eq_ignore_ascii_case("qcow")
}

/// Finds a file in the first directory that has it. A failed lookup ends the search, since a later
/// directory may have another file of that name.
fn find_in(dirs: &[PathBuf], name: &Path) -> Result<(PathHandle, PathBuf)> {
    let mut missing = None;
    for path in dirs.iter().map(|dir| dir.join(name)) {
        match find(&path) {
            Err(why) if why.is::<NotFound>() => missing = missing.or(Some(why)),
            found => return Ok((found?, path)),
        }
    }
    Err(missing.context("the image has no directory")?)
}

/// An in-memory replacement for a part of `owner`.
fn in_memory(bytes: &[u8], owner: &ImageFile) -> Result<ImageFile> {
    let mut file = memory("header")?;
    file.write_all(bytes)?;
    ImageFile::new(file, owner.shown.clone(), Vec::new())
}

/// Every file is below `/`, so for an image in `/` only its siblings are permitted.
fn is_below(root: &Path, path: &Path) -> bool {
    path.parent() == Some(root) || root.parent().is_some() && path.starts_with(root)
}

/// The path that QEMU derives from a name; `None` if it has a `protocol:` prefix.
fn path_of(name: &[u8]) -> Option<&Path> {
    let name = name.strip_prefix(b"file:").unwrap_or(name);
    let end = name.iter().position(|byte| matches!(byte, b':' | b'/'));
    let is_path = end.is_none_or(|end| name[end] == b'/');
    is_path.then(|| Path::new(OsStr::from_bytes(name)))
}

/// Detects the format of an image. `declared` is the format declared by the user or an overlay.
pub fn format_of(file: &ImageFile, declared: Option<&str>) -> Result<&'static str> {
    let shown = &file.shown;
    if let Some("raw" | "file" | "host_device") = declared {
        return Ok("raw");
    }
    if declared.is_none() && file.is_raw {
        // Either guess is harmful: a header that a guest has written may name other VMs' disks.
        ensure!(
            !file.may_have_any_format()? || looks_raw(file)?,
            "{shown} is a disk that does not look raw, which its guest could have faked. Name its \
             format, as in --from-format qcow2 or raw, or for a backing file by `qemu-img rebase \
             -u -F`. If it is packed, import a copy from outside its marked directory"
        );
        return Ok("raw");
    }
    let found = probe(file)?;
    match declared {
        Some(declared) if declared != found => {
            bail!("{shown} is {}, not {}", format_name(found), format_name(declared))
        }
        _ => Ok(found),
    }
}

fn looks_raw(file: &ImageFile) -> Result<bool> {
    match probe(file) {
        Err(why) if why.is::<std::io::Error>() => Err(why),
        probed => Ok(matches!(probed, Ok("raw"))),
    }
}

/// The format by the contents alone.
fn probe(file: &ImageFile) -> Result<&'static str> {
    let shown = &file.shown;
    ensure!(file.len > 0, "{shown} is empty");
    Ok(match kind(&file.bytes_up_to(0, HEAD)?, Some(file.len)) {
        Kind::Image("luks") => bail!(
            "{shown} is encrypted (LUKS). If the guest decrypts it, import it unchanged with \
             --from-format raw"
        ),
        Kind::Image(format) => format,
        Kind::Other(detect::TEXT, _) if raw::has_packed_extension(shown) => bail!(raw::NOT_PACKED),
        Kind::Other(what, advice) => {
            bail!("{shown} is {what}. {advice}. If it really is a disk, add --from-format raw")
        }
        Kind::Packed(_) | Kind::Tar | Kind::Zip => bail!("{shown} is packed. Unpack it"),
        Kind::Raw if vhd::has_footer(file)? => "vpc",
        Kind::Raw if file.bytes_up_to(file.len.saturating_sub(512), 4)? == b"koly" => "dmg",
        Kind::Raw => "raw",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Scratch, assert_fails};

    #[test]
    fn name_with_a_protocol_is_not_a_path() {
        for name in ["nbd:unix:/a", "json:{}", "ssh://h/a", "fat:/etc", "C:\\a.vhd"] {
            assert_eq!(path_of(name.as_bytes()), None, "{name}");
        }
        for (name, path) in [("file:/a", "/a"), ("./a:b", "./a:b"), ("a.raw", "a.raw")] {
            assert_eq!(path_of(name.as_bytes()), Some(Path::new(path)));
        }
    }

    #[test]
    fn image_in_the_root_directory_reaches_only_siblings() {
        let is_below = |root: &str, path: &str| is_below(Path::new(root), Path::new(path));
        assert!(is_below("/a", "/a/b") && is_below("/a", "/a/b/c") && is_below("/", "/b"));
        assert!(!is_below("/a", "/ab") && !is_below("/a", "/b") && !is_below("/", "/etc/shadow"));
    }

    #[test]
    fn unreadable_backing_file_is_not_replaced_by_that_of_another_directory() {
        let scratch = Scratch::new("backing", "mkdir a b; touch b/base");
        let dirs = ["a", "b"].map(|dir| scratch.dir.join(dir));
        let (_, path) = find_in(&dirs, Path::new("base")).unwrap();
        assert!(path.ends_with("b/base"));
        scratch.run("ln -s base a/base");
        assert_fails(find_in(&dirs, Path::new("base")), "a/base");
    }
}
