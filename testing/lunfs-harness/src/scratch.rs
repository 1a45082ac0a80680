//! Temporary images and directories.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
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

/// Removes the files of this user's tests that have ended without their cleanup.
pub(crate) fn remove_abandoned() {
    let user = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(scratch_root()).into_iter().flatten().flatten() {
        let maker = entry.file_name().to_str().and_then(maker_of);
        let is_gone = |pid| matches!(fs::exists(format!("/proc/{pid}")), Ok(false));
        if maker.is_some_and(is_gone) && entry.metadata().is_ok_and(|file| file.uid() == user) {
            // Another test may be removing it, too.
            let _ = fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()));
        }
    }
}

/// The PID in a name of [`unique_path`]; none for any other name.
fn maker_of(name: &str) -> Option<u32> {
    let mut parts = name.strip_prefix("lunfs-")?.trim_end_matches(".img").rsplit('-');
    let (count, pid, seconds) = (parts.next()?, parts.next()?, parts.next()?);
    let hexadecimal =
        |text: &str, len| u32::from_str_radix(text, 16).ok().filter(|_| text.len() == len);
    count.parse::<u32>().ok().and(hexadecimal(seconds, 8)).and(hexadecimal(pid, 6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_scratch_files_have_a_maker() {
        let own = unique_path("a-test").with_added_extension("img");
        assert_eq!(maker_of(own.file_name().unwrap().to_str().unwrap()), Some(std::process::id()));
        for name in ["lunfs-demo-4711", "lunfs-prove-abc123", "lunfs-vm-2027-01-2", "ds1.img"] {
            assert_eq!(maker_of(name), None, "{name}");
        }
    }
}
