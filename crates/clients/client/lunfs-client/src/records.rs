//! Records in the directory `.lunfs` of a volume (docs/reference/format.md).
//!
//! A record is a file with two copies of one JSON value. It changes in place, under `flock`, so a
//! change needs no lock of a directory.
//!
//! Invariants:
//! - A change is confirmed only when both copies are durable. So one torn or damaged copy never
//!   brings back an older value than a caller has acted on.
//! - No file stays open between two calls: that would prevent `lunfs restart`.
//! - Only directories that belong to root alone are used, since records hold commands.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_rules::{PLAIN_NAME_MAX, Stored, is_plain_name};
use lunfs_sys::Mount;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, fchmod, mkdirat, openat, unlinkat};
use rustix::io::Errno;
use serde::de::DeserializeOwned;

use crate::control;
use crate::failure::{refuse, require};

const DIRECTORY: &str = ".lunfs";
const MAGIC: &str = "lunfs-record";
const VERSION: &str = "1";
/// The offset of the second copy, and so the largest size of one.
const SECOND: u64 = 1 << 20;
const HEADER_MAX: usize = 64;
/// A reader without the lock may see both copies while they are written.
const READ_ATTEMPTS: u32 = 3;

/// The records of one type.
pub struct Records<T> {
    dir: File,
    path: PathBuf,
    mount: Mount,
    of: std::marker::PhantomData<T>,
}

/// Accepts a name of a lock or a rule.
pub fn name(text: &str) -> Result<String> {
    require!(
        is_plain_name(text),
        Invalid,
        "a name has up to {PLAIN_NAME_MAX} letters, digits and ._-+:@, and starts with neither . \
         nor -"
    );
    Ok(text.to_owned())
}

impl<T: Stored> Records<T> {
    /// Opens the directory, if it exists.
    pub fn find(mount: &Mount) -> Result<Option<Records<T>>> {
        Records::open(mount, false)
    }

    /// Opens or creates it.
    pub fn create(mount: &Mount) -> Result<Records<T>> {
        Records::open(mount, true)?.context("the directory was removed")
    }

    fn open(mount: &Mount, creates: bool) -> Result<Option<Records<T>>> {
        let mut path = mount.point.clone();
        // Only a creation syncs the directories above. Opening each costs two requests.
        let above = if creates { OFlags::RDONLY } else { OFlags::PATH };
        let root = rustix::fs::open(&path, above | OFlags::CLOEXEC, Mode::empty());
        let mut dir = File::from(
            root.map_err(io::Error::from)
                .with_context(|| format!("cannot open {}", path.display()))?,
        );
        // Between two mounts, the path leads to this machine's own disk.
        let device = rustix::fs::makedev(mount.device.0, mount.device.1);
        require!(dir.metadata()?.dev() == device, Failed, "{} was just unmounted", path.display());
        for (name, access) in [(DIRECTORY, above), (T::KIND, OFlags::RDONLY)] {
            path.push(name);
            let mut found = subdirectory(&dir, name, access);
            if creates && matches!(found, Ok(None)) {
                if name != DIRECTORY {
                    // Below a marked root, records would become disks, which have one writer.
                    let (path, marked) = (DIRECTORY.into(), Some(false));
                    control::call(mount, request::MarkDirectory { path, marked })?;
                }
                found = create_directory(&dir, name);
            }
            match found.with_context(|| format!("cannot use {}", path.display()))? {
                Some(found) => dir = found,
                None => return Ok(None),
            }
            if creates {
                mark_for_many_readers(&dir);
            }
        }
        Ok(Some(Records { dir, path, mount: mount.clone(), of: std::marker::PhantomData }))
    }

    /// The names of the records, sorted.
    pub fn names(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_str().ok().filter(|name| !name.starts_with('.'));
            names.extend(name.map(String::from));
        }
        names.sort();
        Ok(names)
    }

    /// A value that differs after each change of the record.
    pub fn stamp(&self, name: &str) -> Result<Vec<u8>> {
        let Some(file) = self.file(name, OFlags::RDONLY)? else { return Ok(Vec::new()) };
        Ok(read_at(&file, 0, HEADER_MAX)?)
    }

    /// Reads a record without its lock: for display and plans, not for decisions. A missing one has
    /// the default.
    pub fn read(&self, name: &str) -> Result<T> {
        let Some(file) = self.file(name, OFlags::RDONLY)? else { return Ok(T::default()) };
        let mut result = load(&file);
        for _ in 1..READ_ATTEMPTS {
            result = result.or_else(|_| load(&file));
        }
        result.map(|(value, _)| value).with_context(|| self.failure("read", name))
    }

    /// Changes a record atomically and durably, unless `change` fails.
    pub fn update<R>(&self, name: &str, change: impl FnOnce(&mut T) -> Result<R>) -> Result<R> {
        let file = match self.file(name, OFlags::RDWR)? {
            Some(file) => file,
            None => self.file(name, OFlags::RDWR | OFlags::CREATE)?.context("no directory")?,
        };
        mark_for_many_readers(&file);
        file.lock().with_context(|| self.failure("lock", name))?;
        let result = self.update_locked(&file, name, change);
        // A child that is frozen before its `exec` shares the descriptor, and would keep the lock.
        drop(file.unlock());
        result
    }

    fn update_locked<R>(
        &self,
        file: &File,
        name: &str,
        change: impl FnOnce(&mut T) -> Result<R>,
    ) -> Result<R> {
        let (mut value, old) = load(file).with_context(|| self.failure("read", name))?;
        let result = change(&mut value)?;
        let new = encode(&serde_json::to_vec(&value)?);
        require!(
            new.len() as u64 <= SECOND,
            Invalid,
            "{}: it is too large",
            self.failure("write", name)
        );
        let is_new = old.is_empty();
        let stored = store(file, &old, &new, T::NEVER_CHANGES && (is_new || old == new));
        let stored = stored.and_then(|()| if is_new { self.dir.sync_all() } else { Ok(()) });
        if old != new {
            // After a kill before this, the agents find the change by their slow polling.
            self.announce();
        }
        stored.with_context(|| self.failure("write", name))?;
        Ok(result)
    }

    /// Lets other hosts reach a record and its neighbours without a lock of this host.
    pub fn release_locks(&self, name: &str) -> Result<()> {
        let path = format!("{DIRECTORY}/{}/{name}", T::KIND);
        Ok(control::call(&self.mount, request::ReleaseLocks { path }).map(drop)?)
    }

    /// Removes a record that no other process changes.
    pub fn remove(&self, name: &str) -> Result<()> {
        match unlinkat(&self.dir, name, AtFlags::empty()) {
            Ok(()) => self.announce(),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error).with_context(|| self.failure("remove", name)),
        }
        Ok(())
    }

    /// Takes the `flock` of an empty file beside the records, unless another process has it. The
    /// mount is busy until the result is closed.
    pub fn try_lock(&self, name: &str, is_shared: bool) -> Result<Option<File>> {
        let name = &format!(".{name}.lock");
        let file = self.file(name, OFlags::RDWR | OFlags::CREATE)?.context("no directory")?;
        match if is_shared { file.try_lock_shared() } else { file.try_lock() } {
            Err(std::fs::TryLockError::WouldBlock) => Ok(None),
            locked => locked.map(|()| Some(file)).with_context(|| self.failure("lock", name)),
        }
    }

    fn announce(&self) {
        if T::IS_CACHED {
            // A dead daemon loses its slot, which other hosts notice too.
            drop(control::call(&self.mount, request::AnnounceRecords));
        }
    }

    fn file(&self, name: &str, flags: OFlags) -> Result<Option<File>> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match openat(&self.dir, name, flags, Mode::RUSR | Mode::WUSR) {
            Err(Errno::NOENT) => Ok(None),
            file => Ok(Some(file.with_context(|| self.failure("open", name))?.into())),
        }
    }

    fn failure(&self, verb: &str, name: &str) -> String {
        format!("cannot {verb} {}", self.path.join(name).display())
    }
}

fn subdirectory(parent: &File, name: &str, access: OFlags) -> Result<Option<File>> {
    let flags = access | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = match openat(parent, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        dir => File::from(dir?),
    };
    let found = dir.metadata()?;
    require!(
        found.uid() == 0 && found.mode() & 0o022 == 0,
        Denied,
        "others than root can change it; check its contents, then run `chown -R root:` and `chmod \
         -R go=` on it"
    );
    Ok(Some(dir))
}

/// With the sticky bit, readers do not take its lock from each other. It works without, too.
fn mark_for_many_readers(file: &File) {
    let mode = file.metadata().map(|found| Mode::from_raw_mode(found.mode()));
    if let Some(mode) = mode.ok().filter(|mode| !mode.contains(Mode::SVTX)) {
        let _ = fchmod(file, mode | Mode::SVTX);
    }
}

fn create_directory(parent: &File, name: &str) -> Result<Option<File>> {
    match mkdirat(parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => parent.sync_all()?,
        Err(error) => return Err(error.into()),
    }
    subdirectory(parent, name, OFlags::RDONLY)
}

fn encode(json: &[u8]) -> Vec<u8> {
    let header = format!("{MAGIC} {VERSION} {} {:08x}\n", json.len(), crc32c::crc32c(json));
    [header.as_bytes(), json, b"\n"].concat()
}

fn read_at(file: &File, at: u64, len: usize) -> io::Result<Vec<u8>> {
    let (mut bytes, mut done) = (vec![0; len], 0);
    while done < len {
        match file.read_at(&mut bytes[done..], at + done as u64)? {
            0 => break,
            more => done += more,
        }
    }
    bytes.truncate(done);
    Ok(bytes)
}

/// The JSON of the copy at `at`, if that is intact.
fn copy_at(file: &File, at: u64) -> Result<Option<Vec<u8>>> {
    let start = read_at(file, at, HEADER_MAX)?;
    let header = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words: Vec<&str> = str::from_utf8(header).unwrap_or_default().split(' ').collect();
    let [MAGIC, version, len, sum] = words[..] else { return Ok(None) };
    let Some(len) = len.parse().ok().filter(|len| *len < SECOND as usize) else { return Ok(None) };
    let json = read_at(file, at + header.len() as u64 + 1, len)?;
    if format!("{:08x}", crc32c::crc32c(&json)) != sum {
        return Ok(None);
    }
    require!(
        version == VERSION,
        Unsupported,
        "it is of a later version of lunfs: upgrade this machine"
    );
    Ok(Some(json))
}

/// The value and its encoded copy, which is empty if no value was ever confirmed.
fn load<T: DeserializeOwned + Default>(file: &File) -> Result<(T, Vec<u8>)> {
    for at in [0, SECOND] {
        if let Some(json) = copy_at(file, at)? {
            return Ok((serde_json::from_slice(&json)?, encode(&json)));
        }
    }
    if file.metadata()?.len() <= SECOND {
        return Ok((T::default(), Vec::new()));
    }
    refuse!(Corrupt, "both of its copies are damaged; docs/ha.md says how to replace it")
}

fn store(file: &File, old: &[u8], new: &[u8], first_suffices: bool) -> io::Result<()> {
    // Also syncs what a killed process has written, on which the caller is about to act.
    let ensure_copy = |at, bytes: &[u8]| {
        if read_at(file, at, bytes.len())? != bytes {
            file.write_all_at(bytes, at)?;
        }
        file.sync_data()
    };
    let ensure_second = |bytes| match ensure_copy(SECOND, bytes) {
        Err(e) if first_suffices && e.kind() == io::ErrorKind::StorageFull => Ok(()),
        written => written,
    };
    // After a crash between the two writes below, the second copy is behind. A crash that tears the
    // first one again would then bring it back.
    if !old.is_empty() && read_at(file, SECOND, old.len())? != old {
        file.sync_data()?;
        ensure_second(old)?;
    }
    // A crash tears at most one of the two.
    ensure_copy(0, new)?;
    ensure_second(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> File {
        rustix::fs::memfd_create("record", rustix::fs::MemfdFlags::CLOEXEC).unwrap().into()
    }

    fn value(file: &File) -> Option<Vec<u32>> {
        load(file).ok().map(|(value, _)| value)
    }

    #[test]
    fn a_record_has_the_stored_format() {
        assert_eq!(encode(b"123456789"), b"lunfs-record 1 9 e3069283\n123456789\n");
        let file = file();
        file.write_all_at(b"lunfs-record 2 9 e3069283\n123456789\n", 0).unwrap();
        assert!(load::<Vec<u32>>(&file).unwrap_err().to_string().contains("later version"));
    }

    #[test]
    fn no_damage_of_one_copy_changes_a_value_and_that_of_both_is_an_error() {
        let (file, new) = (file(), encode(b"[7]"));
        file.write_all_at(&new[..9], 0).unwrap();
        assert_eq!(value(&file), Some(vec![]));
        for at in (0..new.len() as u64 - 1).filter(|at| *at != MAGIC.len() as u64 + 1) {
            store(&file, &[], &new, false).unwrap();
            file.write_all_at(b"~", at).unwrap();
            assert_eq!(value(&file), Some(vec![7]));
            file.write_all_at(b"~", SECOND + at).unwrap();
            assert_eq!(value(&file), None);
        }
    }

    #[test]
    fn a_name_is_one_file_and_no_option() {
        assert!(name("db-1.example:5432").is_ok());
        assert!(["", "..", "a/b", "-f", "a b", "a,b"].iter().all(|bad| name(bad).is_err()));
    }
}
