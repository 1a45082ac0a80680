//! `lunfs libvirt-hook` and `lunfs libvirt-xml`: file exports for the domains of libvirt.
//!
//! A hook cannot change a domain at its start. So the domain names the path of the export, and the
//! hook puts the export there, or else a link to the file on the mount.
//!
//! Invariants of the hook:
//! - It fails only before a domain starts. A failure on `reconnect` would kill the domain.
//! - It prints nothing on stdout, which libvirt would take for the domain's new XML.

mod domain;
mod revert;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_client::control;
use lunfs_ha::domains::{self, Call, REVERT};
use lunfs_pool::moves::finish;
use lunfs_pool::resolve;
use lunfs_terminal::out::errln;

use self::domain::{Below, Source};
use super::attach::attachment::{Attachment, Content};
use super::attach::backing::{Backing, chain_of};

/// The arguments that libvirt gives to a hook.
#[derive(Args)]
pub struct Hook {
    /// Name of the domain, whose XML is on stdin
    domain: OsString,
    /// prepare, migrate and restore start exports, and release ends them. Others do nothing
    operation: String,
    /// The fourth is the reason of a release
    more: Vec<OsString>,
}

/// Command-line arguments of `libvirt-xml`.
#[derive(Args)]
pub struct Xml {
    /// Also start the exports, for `virsh attach-device` and `virsh blockcopy --xml`
    #[arg(long)]
    start: bool,
    /// Switch back to the files on the mount
    #[arg(long, conflicts_with = "start")]
    undo: bool,
}

/// Starts or ends the exports of the domain on stdin, and its lock if it is under HA.
pub fn hook(options: &Hook) -> Result<ExitCode> {
    let (name, operation) = (&*options.domain.to_string_lossy(), options.operation.as_str());
    let reason = options.more.get(1).and_then(|it| it.to_str()).unwrap_or("-");
    let under_ha =
        |xml: &str| domains::hook(&Call { name, operation, reason, xml }, super::guard::launch);
    match operation {
        "prepare" => {
            let xml = read_xml()?;
            // The lock comes first, so that a refused domain touches no disk.
            under_ha(&xml).and_then(|()| start_all(&xml))?;
            revert::before_start(name, &xml)?;
        }
        // The note of a migration comes last, since `prepare` must follow it soon.
        "migrate" | "restore" => {
            read_xml().and_then(|xml| start_all(&xml).and_then(|()| under_ha(&xml)))?;
        }
        "release" => {
            let xml = read_xml().unwrap_or_default();
            // A revert needs the exports, which otherwise end once they are unused.
            let exports = if reason == REVERT { revert::after_end(name) } else { end_all(&xml) };
            [exports, under_ha(&xml)]
                .into_iter()
                .filter_map(Result::err)
                .for_each(|e| errln!("{e:#}"));
        }
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Copies the XML of a domain or a disk from stdin to stdout, with its disks switched.
pub fn xml(options: &Xml) -> Result<ExitCode> {
    let old = read_xml()?;
    let new = match options.undo {
        true => domain::with_mount(&old, on_mount)?,
        false => domain::with_exports(&old, &Volumes)?,
    };
    if options.start {
        start_all(&new)?;
    } else if new == old {
        errln!("no disk was switched; `lunfs libvirt-xml --help` says which ones are");
    }
    let mut stdout = io::stdout();
    let written = stdout.write_all(new.as_bytes()).and_then(|()| stdout.flush());
    written.context("cannot write the output")?;
    Ok(ExitCode::SUCCESS)
}

fn read_xml() -> Result<String> {
    io::read_to_string(io::stdin()).context("cannot read the XML on stdin")
}

/// Where a file is now, for a domain that opens it without the hook.
fn on_mount(path: &str) -> Result<String> {
    match lunfs_pool::locate(Path::new(path)) {
        Ok(Some(found)) => Ok(found.path.to_str().context("its path is not UTF-8")?.into()),
        Err(error) if !lunfs_pool::is_missing(&error) => Err(resolve::typed(error)),
        _ => Ok(path.into()),
    }
}

struct Volumes;

impl domain::Files for Volumes {
    fn is_on_volume(&self, path: &str) -> bool {
        control::containing_mount(Path::new(path)).is_ok_and(|mount| mount.is_some())
            || !matches!(lunfs_pool::locate(Path::new(path)), Ok(None))
    }

    fn chain_of(&self, path: &str, content: Content) -> Result<Vec<Backing>> {
        ensure!(finish::usable(Path::new(path))?.is_file(), "it does not exist yet");
        if content == Content::Qcow2 { chain_of(path) } else { Ok(Vec::new()) }
    }

    fn warn(&self, path: &str, why: &str) {
        errln!("{path} stays on the mount, and so prevents `lunfs restart`: {why}");
    }
}

fn start_all(xml: &str) -> Result<()> {
    for Source { attachment, below } in domain::sources(xml)? {
        attachment.start()?;
        match below {
            Below::Header => attachment.backing()?.iter().try_for_each(Attachment::start)?,
            Below::Export(named) => ensure_backing_file(&attachment.disk, &named)?,
            Below::Other => {}
        }
    }
    Ok(())
}

/// libvirt prefers the XML to the header, so an image that was replaced or rebased since
/// `libvirt-xml` would show another file's data.
fn ensure_backing_file(image: &str, named: &str) -> Result<()> {
    let real = |path: &str| finish::usable(Path::new(path)).ok()?.canonicalize().ok();
    let own = chain_of(image)?.into_iter().next().map(|it| it.path);
    ensure!(
        own.as_deref().is_some_and(|own| real(own) == real(named)),
        "the domain gives {image} the backing file {named}, but the image names {}: remove its \
         <backingStore>, and run `lunfs libvirt-xml` again",
        own.as_deref().unwrap_or("none")
    );
    Ok(())
}

fn end_all(xml: &str) -> Result<()> {
    for Source { attachment, .. } in domain::sources(xml)? {
        attachment.end().unwrap_or_else(|e| errln!("{e:#}"));
    }
    Ok(())
}
