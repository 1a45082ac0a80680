//! File exports for the domains of libvirt.
//!
//! A hook cannot change a domain at its start. So the domain names the path of the export, and the
//! hook puts the export there, or else a link to the file on the mount.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_client::failure::{failure_of, require};
use lunfs_paths::{finish, resolve};
use lunfs_terminal::out::errln;

use super::pools::{self, PoolKind};
use super::state;
use super::switch::{self, Below, Source};
use crate::attach::attachment::{Attachment, Content};
use crate::attach::backing::{Backing, chain_of};

/// Switches the files of a domain or a disk that are on volumes to their exports.
pub fn with_exports(xml: &str) -> Result<String> {
    switch::with_exports(xml, &Volumes { warns: true })
}

/// Like [`with_exports`], but silent about the files that are yet to be created.
pub(super) fn with_exports_of_existing(xml: &str) -> Result<String> {
    switch::with_exports(xml, &Volumes { warns: false })
}

/// Switches all exports of a domain or a disk to their files on the mount.
pub fn with_mount(xml: &str) -> Result<String> {
    switch::with_mount(xml, on_mount)
}

/// Where a file is now, for a domain that opens it without the hook.
fn on_mount(path: &str) -> Result<String> {
    match lunfs_pool::locate(Path::new(path)) {
        Ok(Some(found)) => Ok(found.path.to_str().context("its path is not UTF-8")?.into()),
        Err(error) if !lunfs_pool::is_missing(&error) => Err(resolve::typed(error)),
        _ => Ok(path.into()),
    }
}

struct Volumes {
    warns: bool,
}

impl switch::Files for Volumes {
    /// A path in a pool that cannot be looked up counts too, and `chain_of` then says why.
    fn is_on_volume(&self, path: &str) -> bool {
        resolve::as_written(Path::new(path)).is_ok_and(|found| found.is_some())
            || !matches!(lunfs_pool::locate(Path::new(path)), Ok(None))
    }

    fn directory_of(&self, pool: &str) -> Result<Option<String>> {
        Ok(if let PoolKind::Directory(dir) = pools::kind(pool)? { Some(dir) } else { None })
    }

    fn chain_of(&self, path: &str, content: Content) -> Result<Vec<Backing>> {
        require!(finish::usable(Path::new(path))?.is_file(), Failed, "it does not exist yet");
        if content == Content::Qcow2 { chain_of(path) } else { Ok(Vec::new()) }
    }

    fn place(&self, path: &str) -> Result<String> {
        let placed = lunfs_paths::series::place(Path::new(path), 0)?;
        Ok(placed.to_str().context("its path is not UTF-8")?.into())
    }

    fn warn(&self, path: &str, why: &str) {
        if self.warns {
            errln!("{path} stays on the mount, and so prevents `lunfs restart`: {why}");
        }
    }

    fn examine_shareable(&self, path: &str) {
        // After an error the advice does no harm.
        if !resolve::disk(Path::new(path)).and_then(|disk| disk.is_anchored()).unwrap_or(false) {
            errln!(
                "{path} is shareable, but not anchored, so its guests wait for each other or get \
                 I/O errors: run `lunfs disk share --anchor {path}` before they start"
            );
        }
    }
}

/// Starts the exports that a domain or a disk names.
pub fn start(xml: &str) -> Result<()> {
    for Source { attachment, below } in switch::sources(xml)? {
        attachment.start()?;
        if attachment.content == Content::Tpm {
            state::give_to_swtpm(&attachment.path()?)?;
        }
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
    let own = chain_of(image)?.into_iter().next().map(|backing| backing.path);
    require!(
        own.as_deref().map(|own| is_same_file(own, named)).transpose()? == Some(true),
        Invalid,
        "the domain gives {image} the backing file {named}, but the image names {}: remove its \
         <backingStore>, and run `lunfs libvirt-xml` again",
        own.as_deref().unwrap_or("none")
    );
    Ok(())
}

/// Two missing files count as the same, since the start of that export then names the cause.
fn is_same_file(one: &str, other: &str) -> Result<bool> {
    let real = |path: &str| match finish::usable(Path::new(path))
        .and_then(|usable| Ok(usable.canonicalize()?))
    {
        Err(error) if failure_of(&error).kind == ErrorKind::NotFound => Ok(None),
        real => real.map(Some).with_context(|| format!("cannot find {path}")),
    };
    Ok(real(one)? == real(other)?)
}

/// Ends the exports of a domain that has ended. The failures of single ones are only printed.
pub fn end(xml: &str) -> Result<()> {
    for Source { attachment, .. } in switch::sources(xml)? {
        attachment.end().unwrap_or_else(|e| errln!("{e:#}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backing_files_that_cannot_be_looked_up_are_not_the_same() {
        assert!(is_same_file("/dev/null", "/dev/./null").unwrap());
        assert!(!is_same_file("/dev/null", "/proc/missing").unwrap());
        is_same_file("/dev/null/one", "/dev/null/other").unwrap_err();
    }
}
