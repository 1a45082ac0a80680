//! Makes a failed flush fail all later ones, in every process of this machine that has the LUN open
//! (R11).
//!
//! The storage reports a lost cache once, to whichever flush comes first. The lost writes may be
//! those of another mount. So failures are counted by the size of a file in `/run`, which needs no
//! space there. A process that opens the LUN afterwards has no writes that they concern.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use lunfs_core::env::IoError;

const DIRECTORY: &str = "/run/lunfs/failed-flushes";

/// The failed flushes of one open LUN.
#[derive(Debug)]
pub(super) struct FlushErrors {
    counter: PathBuf,
    /// Open from the first flush on: a lookup of its path would slow each one down.
    file: OnceLock<Option<File>>,
    /// The count when it was opened.
    pub earlier: u64,
    first: OnceLock<IoError>,
}

impl FlushErrors {
    /// `name` identifies the LUN on this machine.
    pub fn of(name: impl ToString) -> FlushErrors {
        let counter = Path::new(DIRECTORY).join(name.to_string());
        FlushErrors {
            earlier: count(&counter),
            counter,
            file: OnceLock::new(),
            first: OnceLock::new(),
        }
    }

    /// Notes the result of a flush that has completed.
    pub fn note(&self, result: Result<(), IoError>) {
        match result {
            Err(error) => {
                if self.first.set(error).is_ok()
                    && let Err(error) = self.publish()
                {
                    let what = "other mounts of this machine do not learn of a failed flush";
                    tracing::error!(event = "unwritten", %error, "{what}: unmount them");
                }
            }
            Ok(()) if self.current_count() > self.earlier => {
                let why = "a flush of another process on this machine has failed";
                drop(self.first.set(IoError::Unflushed(why.into())));
            }
            Ok(()) => {}
        }
    }

    /// The error of the first failed flush.
    pub fn first(&self) -> Option<&IoError> {
        self.first.get()
    }

    fn current_count(&self) -> u64 {
        let file = self.file.get_or_init(|| self.open().ok()).as_ref();
        let linked = file.and_then(|file| file.metadata().ok()).filter(|it| it.nlink() > 0);
        linked.map_or_else(|| count(&self.counter), |metadata| metadata.len())
    }

    fn open(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
        File::options().create(true).append(true).open(&self.counter)
    }

    fn publish(&self) -> io::Result<()> {
        let file = self.open()?;
        file.set_len(self.earlier.max(file.metadata()?.len()) + 1)
    }
}

fn count(counter: &Path) -> u64 {
    fs::metadata(counter).map_or(0, |metadata| metadata.len())
}
