//! An open repository, and its files other than packs.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;

use anyhow::{Context, Result, bail, ensure};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{self, Access, Backend, File, Kind};
use crate::format::{Config, compressed_document, document};
use crate::id::{Id, random};
use crate::key::{Key, KeyFile};

/// An irreducible polynomial of degree 53, which restic requires.
const POLYNOMIAL: &str = "3da3358b4dc173";
/// Begins the error for a password that opens no key.
pub const WRONG_PASSWORD: &str = "the password is wrong";
/// Small files that are fetched at once.
const LOADERS: usize = 16;

/// The error for data that is missing or wrong, unlike that for a server that fails.
#[derive(Debug)]
pub struct Damage(pub String);

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Damage {}

/// Whether another attempt would fail in the same way.
pub fn is_damage(error: &anyhow::Error) -> bool {
    let is_bad_sector = |cause: &std::io::Error| Errno::from_io_error(cause) == Some(Errno::IO);
    error.is::<Damage>() || error.downcast_ref().is_some_and(is_bad_sector)
}

fn damaged(file: File) -> Damage {
    Damage(format!("{} is damaged", file.path()))
}

/// A repository with its master key.
pub struct Repository {
    /// Its location, without a password.
    pub shown: String,
    /// Its identity and version.
    pub config: Config,
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) key: Key,
    pub(crate) notify: fn(&str),
}

/// The present, as restic stores times. `restic forget` counts the days of the stored zone.
pub fn now() -> String {
    let now = jiff::Zoned::now();
    now.timestamp().display_with_offset(now.offset()).to_string().replace("+00:00", "Z")
}

fn read_checked(backend: &dyn Backend, kind: Kind, id: Id) -> Result<Option<Vec<u8>>> {
    let file = File::Of(kind, id);
    let bytes = backend.read(file, None)?;
    ensure!(bytes.as_ref().is_none_or(|bytes| Id::of(bytes) == id), damaged(file));
    Ok(bytes)
}

/// The error for a location that answers, and has no repository.
#[derive(Debug)]
pub struct NoRepository(String);

impl std::fmt::Display for NoRepository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cure = "`lunfs backup init` creates a new one";
        write!(f, "{} is no repository, or is not mounted; {cure}", self.0)
    }
}

impl std::error::Error for NoRepository {}

impl Repository {
    /// Creates a repository where none is.
    pub fn create(location: &str, access: Access<'_>, password: &[u8]) -> Result<Repository> {
        let (backend, shown) = backend::open(location, access)?;
        let has_config = backend.read(File::Config, None)?.is_some();
        ensure!(!has_config, "{shown} has a repository; nothing was done");
        backend.create()?;
        let is_empty =
            backend.list(Kind::Key)?.is_empty() && backend.list(Kind::Snapshot)?.is_empty();
        ensure!(is_empty, "{shown} has parts of a repository; nothing was done");
        let key = Key::from_bytes(&random());
        let file = serde_json::to_vec(&KeyFile::new(&key, password, now())?)?;
        backend.write(File::Of(Kind::Key, Id::of(&file)), &file)?;
        let config = Config { version: 2, id: Id(random()), chunker_polynomial: POLYNOMIAL.into() };
        // Last: after a crash before it, nobody takes this for a repository.
        backend.write(File::Config, &key.seal(&serde_json::to_vec(&config)?))?;
        Ok(Repository { shown, config, backend, key, notify: access.notify })
    }

    /// Opens a repository with any of its passwords.
    pub fn open(location: &str, access: Access<'_>, password: &[u8]) -> Result<Repository> {
        let (backend, shown) = backend::open(location, access)?;
        let config = backend.read(File::Config, None)?;
        let config = config.ok_or_else(|| NoRepository(shown.clone()))?;
        let (mut damage, mut failure) = (String::new(), None);
        for (id, _) in backend.list(Kind::Key)? {
            let open = |file: Vec<u8>| serde_json::from_slice::<KeyFile>(&file)?.open(password);
            let file = match read_checked(&*backend, Kind::Key, id) {
                // Another key may have the same password.
                Err(why) if !is_damage(&why) => {
                    failure = Some(why);
                    continue;
                }
                file => file,
            };
            let key = match file.and_then(|file| file.map_or(Ok(None), open)) {
                Ok(Some(key)) => key,
                Ok(None) => continue,
                Err(why) => {
                    damage = format!(", unless it is that of the key {}: {why:#}", id.short());
                    continue;
                }
            };
            let config =
                key.open(&config).with_context(|| format!("the config of {shown} is damaged"))?;
            let config: Config =
                serde_json::from_slice(&config).context("its config is invalid")?;
            ensure!(
                matches!(config.version, 1 | 2),
                "{shown} has the unknown version {}",
                config.version
            );
            return Ok(Repository { shown, config, backend, key, notify: access.notify });
        }
        if let Some(why) = failure {
            return Err(why.context(format!("no readable key of {shown} has this password")));
        }
        bail!("{WRONG_PASSWORD} for {shown}{damage}")
    }

    /// The files of a kind.
    pub fn list(&self, kind: Kind) -> Result<Vec<Id>> {
        Ok(self.backend.list(kind)?.into_iter().map(|(id, _)| id).collect())
    }

    /// Reads a file; `None` if it has been removed.
    pub fn load<T: DeserializeOwned>(&self, kind: Kind, id: Id) -> Result<Option<T>> {
        let Some(sealed) = read_checked(&*self.backend, kind, id)? else { return Ok(None) };
        let parsed =
            self.key.open(&sealed).context("it has another key").and_then(|plain| document(&plain));
        parsed.map(Some).with_context(|| damaged(File::Of(kind, id)))
    }

    /// Reads files in parallel, and gives `take` each that exists, or its damage, in any order.
    pub fn load_all<T: DeserializeOwned + Send>(
        &self,
        kind: Kind,
        ids: &[Id],
        mut take: impl FnMut(Id, Result<T>),
    ) -> Result<()> {
        let (next, (sender, results)) = (&AtomicUsize::new(0), sync_channel(0));
        std::thread::scope(|threads| {
            for sender in vec![sender; LOADERS.min(ids.len())] {
                threads.spawn(move || {
                    while let Some(&id) = ids.get(next.fetch_add(1, Ordering::Relaxed))
                        && sender.send((id, self.load(kind, id))).is_ok()
                    {}
                });
            }
            for (id, result) in results {
                match result.transpose() {
                    Some(Err(why)) if !is_damage(&why) => return Err(why),
                    found => found.into_iter().for_each(|loaded| take(id, loaded)),
                }
            }
            Ok(())
        })
    }

    /// Adds a file, durably.
    pub fn save(&self, kind: Kind, value: &impl Serialize) -> Result<Id> {
        let json = serde_json::to_vec(value)?;
        let sealed =
            self.key.seal(&if self.compresses() { compressed_document(&json)? } else { json });
        let id = Id::of(&sealed);
        self.backend.write(File::Of(kind, id), &sealed).map(|()| id)
    }

    /// Removes a snapshot that the caller has added. The data stays until restic prunes.
    pub fn forget(&self, snapshot: Id) -> Result<()> {
        self.backend.remove(File::Of(Kind::Snapshot, snapshot))
    }

    pub(crate) fn compresses(&self) -> bool {
        self.config.version >= 2
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_unreadable_key_is_not_taken_for_a_wrong_password() {
        let dir = std::env::temp_dir().join(format!("lunfs-restic-key-{}", std::process::id()));
        // The listing finds a key in a subdirectory, but its proper path is a directory.
        let name = Id::of(b"").to_string();
        let key = dir.join("keys").join(&name);
        fs::create_dir_all(&key).unwrap();
        fs::write(key.join(&name), "").unwrap();
        fs::write(dir.join("config"), "").unwrap();
        let access = Access { variable: &|_| None, timeout: Default::default(), notify: |_| {} };
        let opened = Repository::open(dir.to_str().unwrap(), access, b"password");
        fs::remove_dir_all(dir).unwrap();
        let why = format!("{:#}", opened.err().unwrap());
        assert!(why.contains("cannot read") && !why.contains(WRONG_PASSWORD), "{why}");
    }
}
