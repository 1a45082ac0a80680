//! Temporary images and directories.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::UNIX_EPOCH;

/// A file or directory in [`scratch_root`], removed on drop.
pub struct Scratch(PathBuf);

impl Scratch {
    /// A sparse image of `size` bytes.
    pub fn image(name: &str, size: u64) -> Scratch {
        let path = unique_path(name).with_added_extension("img");
        File::create_new(&path).and_then(|file| file.set_len(size)).expect("a scratch image");
        Scratch(path)
    }

    /// An empty directory.
    pub fn dir(name: &str) -> Scratch {
        let path = unique_path(name);
        fs::create_dir(&path).expect("a scratch directory");
        Scratch(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Opens a new description of the image, without direct I/O.
    pub fn open(&self) -> File {
        File::options().read(true).write(true).open(&self.0).expect("the scratch image opens")
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let remove = if self.0.is_dir() { fs::remove_dir_all } else { fs::remove_file };
        if let Err(e) = remove(&self.0) {
            eprintln!("cannot remove {}: {e}", self.0.display());
        }
    }
}

/// `LUNFS_TEST_DIR`, or `/var/tmp`. Not the checkout, since the path of a socket has at most 107
/// bytes, and not `/tmp`, which may be a tmpfs without direct I/O.
pub fn scratch_root() -> PathBuf {
    std::env::var_os("LUNFS_TEST_DIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// Includes the time, because a killed test leaves its files and its PID is reused.
pub(crate) fn unique_path(name: &str) -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let (pid, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    scratch_root().join(format!("lunfs-{name:.24}-{seconds:x}-{pid:06x}-{count}"))
}
