//! Where the files of a repository are.
//!
//! Invariants:
//! - A write is durable when it returns, and a file is whole or absent.
//! - No message holds a secret.

mod directory;
mod http;
mod location;
mod rest;
pub mod s3;
mod tls;

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;

pub use self::location::{Bucket, Location};
use crate::id::Id;

/// The kinds of files, other than `config`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The master key under a password.
    Key,
    /// A lock.
    Lock,
    /// A snapshot.
    Snapshot,
    /// Where blobs are.
    Index,
    /// Blobs.
    Pack,
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Key, Kind::Lock, Kind::Snapshot, Kind::Index, Kind::Pack];

    fn directory(self) -> &'static str {
        match self {
            Kind::Key => "keys",
            Kind::Lock => "locks",
            Kind::Snapshot => "snapshots",
            Kind::Index => "index",
            Kind::Pack => "data",
        }
    }
}

/// A file.
#[derive(Clone, Copy, Debug)]
pub enum File {
    /// `config`.
    Config,
    /// A file other than `config`, whose name is its hash.
    Of(Kind, Id),
}

impl File {
    /// Only restic removes data, indexes and keys.
    fn assert_removable(self) {
        assert!(matches!(self, File::Of(Kind::Lock | Kind::Snapshot, _)), "{self:?} must stay");
    }

    /// Its path in a directory or bucket.
    pub fn path(self) -> String {
        match self {
            File::Config => "config".into(),
            File::Of(Kind::Pack, id @ Id([first, ..])) => format!("data/{first:02x}/{id}"),
            File::Of(kind, id) => format!("{}/{id}", kind.directory()),
        }
    }
}

/// A store of files.
pub trait Backend: Send + Sync {
    /// Prepares an empty place.
    fn create(&self) -> Result<()>;
    /// A file, or up to this range of it; `None` if it does not exist.
    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>>;
    /// Adds a file.
    fn write(&self, file: File, bytes: &[u8]) -> Result<()>;
    /// Removes a lock or a snapshot, if it exists.
    fn remove(&self, file: File) -> Result<()>;
    /// The files of a kind, with their sizes.
    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>>;
}

/// How to reach a server.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    /// Looks up a variable of restic's environment.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// How long a connection may stand still.
    pub timeout: Duration,
    /// Tells people of a retry or a wait.
    pub notify: fn(&str),
}

/// The backend of a location in restic's notation, and its name without a password.
pub fn open(location: &str, access: Access<'_>) -> Result<(Box<dyn Backend>, String)> {
    let location = Location::parse(location)?;
    let name = location.name();
    let backend: Box<dyn Backend> = match location {
        Location::Directory(path) => Box::new(directory::Directory(path.into())),
        Location::Rest { url, login } => Box::new(rest::Rest::new(url, login, access)?),
        Location::S3(bucket) => Box::new(s3::S3::new(bucket, access)?),
    };
    Ok((backend, name))
}
