//! File exports for the domains of libvirt.
//!
//! A hook cannot change a domain at its start. So the domain names the path of the export, and the
//! hook puts the export there, or else a link to the file on the mount.
//!
//! | module | purpose |
//! |---|---|
//! | `domain` | finds and switches the files in the XML. No I/O |
//! | `revert` | links for the overlays that a revert to an external snapshot creates |

mod domain;
mod revert;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use lunfs_api::ErrorKind;
use lunfs_client::failure::failure_of;
use lunfs_paths::{finish, resolve};
use lunfs_terminal::out::errln;

use self::domain::{Below, Source};
use crate::attach::attachment::{Attachment, Content};
use crate::attach::backing::{Backing, chain_of};
use crate::domains::{self, Call, REVERT};
use crate::site::Launch;

/// Takes the lock of a domain that is about to start, if it is under HA, and starts its exports.
pub fn prepare(call: &Call<'_>, launch: Launch) -> Result<()> {
    // The lock comes first, so that a refused domain touches no disk.
    domains::hook(call, launch)?;
    start_exports(call.xml)?;
    revert::before_start(call.name, call.xml)
}

/// Starts the exports of a domain that arrives by a migration, or from a saved state.
pub fn prepare_incoming(call: &Call<'_>, launch: Launch) -> Result<()> {
    start_exports(call.xml)?;
    // The note of a migration comes last, since `prepare` must follow it soon.
    domains::hook(call, launch)
}

/// Ends the exports and the lock of a domain that has ended. Failures are only printed.
pub fn release(call: &Call<'_>, launch: Launch) {
    // A revert needs the exports, which otherwise end once they are unused.
    let exports =
        if call.reason == REVERT { revert::after_end(call.name) } else { end_exports(call.xml) };
    let lock = domains::hook(call, launch);
    [exports, lock].into_iter().filter_map(Result::err).for_each(|error| errln!("{error:#}"));
}

/// Switches the files of a domain or a disk that are on volumes to their exports.
pub fn with_exports(xml: &str) -> Result<String> {
    domain::with_exports(xml, &Volumes)
}

/// Switches all exports of a domain or a disk to their files on the mount.
pub fn with_mount(xml: &str) -> Result<String> {
    domain::with_mount(xml, on_mount)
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
    /// A path in a pool that cannot be looked up counts too, and `chain_of` then says why.
    fn is_on_volume(&self, path: &str) -> bool {
        resolve::as_written(Path::new(path)).is_ok_and(|found| found.is_some())
            || !matches!(lunfs_pool::locate(Path::new(path)), Ok(None))
    }

    fn chain_of(&self, path: &str, content: Content) -> Result<Vec<Backing>> {
        ensure!(finish::usable(Path::new(path))?.is_file(), "it does not exist yet");
        if content == Content::Qcow2 { chain_of(path) } else { Ok(Vec::new()) }
    }

    fn warn(&self, path: &str, why: &str) {
        errln!("{path} stays on the mount, and so prevents `lunfs restart`: {why}");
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
pub fn start_exports(xml: &str) -> Result<()> {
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
    let own = chain_of(image)?.into_iter().next().map(|backing| backing.path);
    ensure!(
        own.as_deref().map(|own| is_same_file(own, named)).transpose()? == Some(true),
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

fn end_exports(xml: &str) -> Result<()> {
    for Source { attachment, .. } in domain::sources(xml)? {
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
