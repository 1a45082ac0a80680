//! Gives a file its name only when it is complete, so that no reader finds a part of it.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

/// What a file must survive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outlives {
    /// Its writer, which waits for no storage.
    Process,
    /// A loss of power.
    Boot,
}

/// A file under a temporary name, which is removed if this is dropped.
pub struct Draft {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl Draft {
    /// Creates `PATH.EXTENSION`, which must not exist.
    pub fn begin(path: &Path, extension: &str, mode: u32) -> io::Result<Draft> {
        let path = std::path::absolute(path)?;
        let name = path.with_added_extension(extension);
        let file = File::options().write(true).create_new(true).mode(mode).open(&name)?;
        Ok(Draft {
            temporary: NamedTempFile::from_parts(file, TempPath::try_from_path(name)?),
            path,
        })
    }

    /// Writes `PATH.new`. One process at a time may do so.
    pub fn of(path: &Path, bytes: &[u8], mode: u32) -> io::Result<Draft> {
        // A killed process may have left it, or the owner of the directory a link.
        drop(fs::remove_file(path.with_added_extension("new")));
        let draft = Draft::begin(path, "new", mode)?;
        draft.file().write_all(bytes)?;
        Ok(draft)
    }

    /// The open file.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Gives it its name, in place of any file that has it.
    pub fn replace(self, outlives: Outlives) -> io::Result<File> {
        if outlives == Outlives::Process {
            return Ok(self.temporary.persist(self.path)?);
        }
        self.name_durably(|temporary, path| Ok(temporary.persist(path)?))
    }

    /// Gives it its name durably, or fails with `AlreadyExists`.
    pub fn create(self) -> io::Result<File> {
        self.name_durably(|temporary, path| Ok(temporary.persist_noclobber(path)?))
    }

    fn name_durably(
        self,
        rename: fn(NamedTempFile, &Path) -> io::Result<File>,
    ) -> io::Result<File> {
        // Before the rename: a crash in between must not leave a short file under the name.
        self.file().sync_all()?;
        let file = rename(self.temporary, &self.path)?;
        File::open(self.path.with_file_name(""))?.sync_all()?;
        Ok(file)
    }
}

/// Replaces a small file. It has an `flock` from before it has its name, which the result holds.
pub fn replace(path: &Path, bytes: &[u8], outlives: Outlives) -> io::Result<File> {
    let draft = Draft::of(path, bytes, 0o644)?;
    draft.file().lock()?;
    // Its directory decides who may read it, and not the umask.
    draft.file().set_permissions(Permissions::from_mode(0o644))?;
    draft.replace(outlives)
}
