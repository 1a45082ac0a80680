//! What a scenario tells its supervisor: the waits in progress, and what outlives its processes.
//!
//! Each note is a file, so it can be read after the scenario has hung or was killed. Without a
//! supervisor, nothing is written.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// The environment variable that names the directory of the notes.
pub const DIR: &str = "LUNFS_PROVE_NOTES";

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// The label of a wait.
    Wait,
    /// The node of a loop device and the number of its attachment.
    LoopDevice,
    /// The directory of a cgroup.
    Cgroup,
}

/// Writes a note. It stays until the returned file is removed.
pub fn add(kind: Kind, text: &str) -> Option<PathBuf> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let (pid, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let path = Path::new(&std::env::var_os(DIR)?).join(format!("{pid}-{count:012}.{kind:?}"));
    fs::write(&path, text).ok().map(|()| path)
}

/// The notes of one kind in `dir`, those of a process in the order of writing.
pub fn read(dir: &Path, kind: Kind) -> Vec<String> {
    let kind = format!("{kind:?}");
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> = files.filter(|file| file.extension() == Some(kind.as_ref())).collect();
    files.sort();
    files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect()
}

/// A note that is removed on drop.
pub(crate) struct Temporary(pub Option<PathBuf>);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = self.0.take().map(fs::remove_file);
    }
}
