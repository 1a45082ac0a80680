//! Imports images through qemu-img, or raw ones and VMDKs through the mover, after `lunfs-image`
//! has checked them.
//!
//! ```text
//! a file -------------------------> its format -----> checked --> copied to the disk
//! a URL ---> fetched --> unpacked --^     ^
//!    \         ^-- a packed file         |
//!     \-- a raw disk ---------------------+-- copied from there
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `advice` | what to do about an error |
//! | `local` | opens and checks a file or a device |
//! | `remote` | probes an image on a server |
//! | `pending` | fetches and unpacks an image |
//! | `copy` | copies an image to a disk |

mod advice;
mod copy;
mod local;
mod pending;
mod remote;

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use lunfs_client::failure::{failure_of, refused};
use lunfs_client::location;
use lunfs_image::chain::Graph;
use lunfs_image::detect::{Kind, kind};
use serde::de::DeserializeOwned;

pub use self::advice::advice;
pub use self::pending::Pending;
use crate::qemu_img;
use crate::source::Source;

/// The `--from-*` options.
pub struct ImportOptions {
    /// QEMU format driver, overriding detection.
    pub format: Option<&'static str>,
    /// Archive member to import.
    pub member: Option<String>,
    /// The image may refer to any file on this server.
    pub is_trusted: bool,
    /// It is the source of a disk already, and so must be read as before.
    pub is_attached: bool,
    /// The files beside it are not asked whether it is current and intact.
    pub is_alone: bool,
}

/// The result of opening an image.
pub enum Opened {
    /// It can be copied as it is.
    Ready(Image),
    /// It must be fetched or unpacked first.
    Pending(Pending),
}

/// An image that can be copied.
pub struct Image {
    source: Source,
    /// The open files of a local image.
    graph: Option<Graph>,
    /// Format arguments for qemu-img, unless the source includes them.
    format: &'static [&'static str],
    size: u64,
    data_max: u64,
}

impl Opened {
    /// Opens and probes an image. A guest can make its raw image resemble another format, so the
    /// user must declare such an image raw.
    pub fn of(from: &Path, declared: &ImportOptions) -> Result<Opened> {
        let remote = Source::by_protocol(from);
        let shown = location::shown(from);
        let opened = match remote {
            Some(source) => remote::open(source, declared),
            None => local::open(from, declared),
        };
        opened.map_err(|why| {
            let text = format!("cannot read {shown}: {why:#}; nothing was done{}", advice(&why));
            refused(failure_of(&why).kind, text)
        })
    }
}

impl Image {
    /// Virtual size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Upper bound of the non-zero bytes.
    pub fn data_max(&self) -> u64 {
        self.data_max
    }

    /// Its open files, if it is local.
    pub fn graph(&self) -> Option<&Graph> {
        self.graph.as_ref()
    }

    /// Its links, if they are all local VMDKs.
    pub fn chain(&self) -> Option<&lunfs_image::vmdk::Chain> {
        self.graph.as_ref()?.vmdk_chain()
    }

    /// A qemu-nbd for it.
    pub fn server(&self) -> Command {
        self.source.server(self.format)
    }
}

fn is_packed(head: &[u8], len: u64, declared: &ImportOptions) -> bool {
    let is_packed = matches!(kind(head, Some(len)), Kind::Packed(_) | Kind::Tar | Kind::Zip);
    is_packed && declared.format != Some("raw")
}

/// Runs a command of qemu-img that prints JSON.
fn query<T: DeserializeOwned>(source: &Source, options: &[&str]) -> Result<T> {
    let output = source.call(options, None).and_then(qemu_img::run_json);
    output.map_err(|why| with_display_names(why, source))
}

fn with_display_names(error: anyhow::Error, source: &Source) -> anyhow::Error {
    qemu_img::reword(error, |message| source.with_display_names(message))
}
