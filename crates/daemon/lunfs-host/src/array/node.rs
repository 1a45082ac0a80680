//! The device node of a path, for its ioctls.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

/// It is opened by its first command, on that command's thread: opening waits while the adapter
/// recovers from an error.
pub struct Node {
    path: PathBuf,
    file: OnceLock<File>,
}

impl Node {
    pub fn new(path: PathBuf) -> Node {
        Node { path, file: OnceLock::new() }
    }

    /// Opens it for reading, which suffices for a privileged process. Closing a device that was
    /// open for writing would make udev probe it.
    pub fn file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&self.path)?;
        Ok(self.file.get_or_init(|| file))
    }
}
