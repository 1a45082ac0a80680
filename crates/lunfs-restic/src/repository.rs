//! An open repository, and its files other than packs.

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{self, Access, Backend, File, Kind};
use crate::format::{Config, compressed_document, document};
use crate::id::{Id, random};
use crate::key::{Key, KeyFile};

/// An irreducible polynomial of degree 53, which restic requires.
const POLYNOMIAL: &str = "3da3358b4dc173";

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

/// The present, as restic stores times.
pub fn now() -> String {
    jiff::Timestamp::now().to_string()
}

fn read_checked(backend: &dyn Backend, kind: Kind, id: Id) -> Result<Option<Vec<u8>>> {
    let file = File::Of(kind, id);
    let bytes = backend.read(file, None)?;
    ensure!(bytes.as_ref().is_none_or(|it| Id::of(it) == id), "{} is damaged", file.path());
    Ok(bytes)
}

impl Repository {
    /// Creates a repository where none is.
    pub fn create(location: &str, access: Access<'_>, password: &[u8]) -> Result<Repository> {
        let (backend, shown) = backend::open(location, access)?;
        let is_empty = backend.read(File::Config, None)?.is_none()
            && backend.list(Kind::Key)?.is_empty()
            && backend.list(Kind::Snapshot)?.is_empty();
        ensure!(is_empty, "{shown} has a repository, or parts of one; nothing was done");
        backend.create()?;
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
        let config = config.with_context(|| {
            format!(
                "{shown} is no repository, or is not mounted; `lunfs backup init` creates a new one"
            )
        })?;
        let mut damage = String::new();
        for (id, _) in backend.list(Kind::Key)? {
            let open = |file: Vec<u8>| serde_json::from_slice::<KeyFile>(&file)?.open(password);
            let key = match read_checked(&*backend, Kind::Key, id)
                .and_then(|it| it.map_or(Ok(None), open))
            {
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
        bail!("the password is wrong for {shown}{damage}")
    }

    /// The files of a kind.
    pub fn list(&self, kind: Kind) -> Result<Vec<Id>> {
        Ok(self.backend.list(kind)?.into_iter().map(|(id, _)| id).collect())
    }

    /// Reads a file; `None` if it has been removed.
    pub fn load<T: DeserializeOwned>(&self, kind: Kind, id: Id) -> Result<Option<T>> {
        let Some(sealed) = read_checked(&*self.backend, kind, id)? else { return Ok(None) };
        let parsed =
            self.key.open(&sealed).context("it has another key").and_then(|it| document(&it));
        parsed.map(Some).with_context(|| format!("{} is damaged", File::Of(kind, id).path()))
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
