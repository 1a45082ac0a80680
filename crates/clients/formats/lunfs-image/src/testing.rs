//! Scratch directories for the tests of this crate.

use std::path::PathBuf;
use std::process::Command;

use lunfs_sys::trusted_path::PathHandle;

use crate::file::{ImageFile, find};
use crate::sources::{Source, Sources};
use crate::store::Directory;

/// A directory that is removed at the end of its test.
pub struct Scratch {
    pub dir: PathBuf,
}

impl Scratch {
    /// Fills a new directory by a script. A link to itself stands for an unreadable file.
    pub fn new(name: &str, script: &str) -> Scratch {
        let dir = std::env::temp_dir().join(format!("lunfs-image-{name}-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let scratch = Scratch { dir };
        scratch.run(script);
        scratch
    }

    pub fn run(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&self.dir).status();
        assert!(status.unwrap().success(), "{script}");
    }

    pub fn open(&self, name: &str) -> ImageFile {
        let found = find(&self.dir.join(name)).unwrap();
        ImageFile::open(&found, vec![self.dir.clone()], |_| Ok(false)).unwrap()
    }

    pub fn sources(&self) -> Sources {
        Sources(vec![Source::of(Directory(PathHandle::find(&self.dir).unwrap()))])
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

/// Asserts an error whose messages contain a text.
#[track_caller]
pub fn assert_fails<T>(result: anyhow::Result<T>, text: &str) {
    let why = format!("{:#}", result.err().expect("an error"));
    assert!(why.contains(text), "{why}");
}
