//! Small files on this machine's own disk. A missing file is an answer, and an unreadable one an
//! error.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};

/// The names of the files in a directory that end with `suffix`, without it. A missing directory
/// has none.
pub fn names_in(dir: impl AsRef<Path>, suffix: &str) -> Result<BTreeSet<String>> {
    let dir = dir.as_ref();
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.with_context(|| format!("cannot read {}", dir.display()))?,
    };
    let name = |entry: &DirEntry| Some(entry.file_name().to_str()?.strip_suffix(suffix)?.into());
    Ok(entries.iter().filter_map(name).collect())
}

/// When a file was last changed, if it exists.
pub fn modified(path: impl AsRef<Path>) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

/// The text of a file, if it exists.
pub fn read(path: impl AsRef<Path>) -> Result<Option<String>> {
    let path = path.as_ref();
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// The text of a small file of our own, if it exists. A crash may have left any bytes in it.
pub fn read_note(path: &Path) -> Result<Option<String>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}
