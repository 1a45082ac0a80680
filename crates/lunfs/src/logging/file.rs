//! The log file, with support for rotation.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lunfs_sys::trusted_path;

use super::sink::Target;
use super::{LOG_DIR, make_log_dir};

/// Whether a log file stays open between two lines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Open until `reopen`.
    Open,
    /// Opened for each line, so that a process that rarely logs does not pin a rotated file.
    Closed,
}

/// A file that lines are appended to, so that it may be truncated at any time.
pub struct LogFile {
    path: PathBuf,
    file: Option<File>,
}

impl LogFile {
    /// Opens the file, or creates it in a directory that exists.
    pub fn open(path: &Path, keep: Keep) -> lunfs_sys::Result<LogFile> {
        let file = Some(trusted_path::append(path)?).filter(|_| keep == Keep::Open);
        Ok(LogFile { path: path.to_owned(), file })
    }

    fn open_again(&self) -> io::Result<File> {
        // Recreate only the default directory: another one may just be unmounted.
        if self.path.parent() == Some(Path::new(LOG_DIR)) {
            make_log_dir()?;
        }
        trusted_path::append(&self.path).map_err(|e| io::Error::other(e.full_message()))
    }
}

impl Target for LogFile {
    fn reopen(&mut self) -> io::Result<bool> {
        let Some(old) = &self.file else { return Ok(false) };
        let new = self.open_again()?;
        let number = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        let is_new = number(&new)? != number(old)?;
        self.file = Some(new);
        Ok(is_new)
    }
}

/// Each write is a line.
impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &self.file {
            Some(file) => (&*file).write(line),
            None => self.open_again()?.write(line),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
