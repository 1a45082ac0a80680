//! The core's `Reservations` trait, as PERSISTENT RESERVE IN and OUT.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_core::env::{
    FenceError, IoError, IoFuture, PathId, ReservationStatus, ReservationType, Reservations,
};
use lunfs_format::ReservationKey;

use super::array::{Array, Needs, TIMEOUT, without_effect};
use super::command::{Command, Query};
use super::outcome::Outcome;
use super::pages;
use super::path::Path;
use super::probe::{Properties, verify};
use crate::clock::boottime;
use crate::ofd;

/// How long a path may take to name its key. Writes may be waiting, and the path may be dead.
const KEY_TIMEOUT: Duration = Duration::from_secs(3);
/// Sizes of the buffer for a list of keys or registrants: the usual, and the largest possible.
const LIST_SIZES: [u16; 2] = [2048, 0xfff8];

impl Array {
    /// Finds the registered paths, which `compare_and_write` needs. Fails if no path answers.
    pub async fn find_keys(&self) -> Result<(), IoError> {
        let answers =
            join_all(self.paths().into_iter().map(|path| self.registered_key(path))).await;
        let first = answers.into_iter().reduce(Result::or);
        first.unwrap_or(Err(IoError::Failed("the LUN has no path".into()))).map(drop)
    }

    /// Runs a job on one path, once its earlier commands have left the kernel.
    fn on_path<T: Send + 'static>(
        &self,
        (path, timeout): (PathId, Duration),
        job: impl FnOnce(&Path, &Properties) -> Result<T, IoError> + Send + 'static,
    ) -> IoFuture<Result<T, IoError>> {
        let Array { paths, properties, .. } = self.clone();
        Box::pin(async move {
            let job = move |path: &Path| job(path, &properties);
            paths.get(path)?.run_after_earlier(boottime() + timeout, job).await
        })
    }

    /// Sends a command over a path that has this key.
    fn as_registrant(
        &self,
        key: ReservationKey,
        command: Command,
    ) -> IoFuture<Result<(), IoError>> {
        let paths = self.paths.clone();
        Box::pin(async move {
            let is_eligible = |path: &Path| path.key() == Some(key);
            let needs = Needs { is_eligible, is_urgent: true, timeout: command.timeout };
            let result = paths.run(needs, move |path| path.call(&command).map(drop)).await;
            result.unwrap_or(Err(Array::unregistered()))
        })
    }
}

impl Reservations for Array {
    fn device_identity(&self) -> String {
        self.properties.identity.clone()
    }

    fn lock_paths(&self) -> Result<bool, FenceError> {
        ofd::try_lock(&*self.source, ofd::PATHS)
            .map_err(|e| FenceError(format!("cannot lock the paths of this machine: {e}")))
    }

    fn paths(&self) -> Vec<PathId> {
        self.paths.refresh().iter().map(|path| path.id).collect()
    }

    fn status(&self) -> IoFuture<Result<ReservationStatus, IoError>> {
        let array = self.clone();
        Box::pin(async move { array.query(status).await })
    }

    fn registered_key(&self, path: PathId) -> IoFuture<Result<Option<ReservationKey>, IoError>> {
        let found = self.on_path((path, KEY_TIMEOUT), |path, properties| {
            verify(path, properties)?;
            let key = find_key(path, properties.can_persist)?;
            path.set_key(key);
            Ok(key)
        });
        Box::pin(async { found.await.map_err(without_effect) })
    }

    fn register(&self, path: PathId, key: ReservationKey) -> IoFuture<Result<(), IoError>> {
        self.on_path((path, TIMEOUT), move |path, properties| {
            path.call(&Command::register_and_ignore(key, properties.can_persist))?;
            path.set_key(Some(key));
            Ok(())
        })
    }

    fn unregister(&self, path: PathId, key: ReservationKey) -> IoFuture<Result<(), IoError>> {
        self.on_path((path, KEY_TIMEOUT), move |path, properties| {
            path.set_key(None);
            let command = Command::register([Some(key), None], properties.can_persist);
            match path.send(&command) {
                Outcome::Conflict => Ok(()),
                other => path.result(&command, other).map(drop),
            }
        })
    }

    fn reserve(&self, key: ReservationKey, kind: ReservationType) -> IoFuture<Result<(), IoError>> {
        self.as_registrant(key, Command::reserve(key, kind))
    }

    fn preempt(
        &self,
        key: ReservationKey,
        victim: Option<ReservationKey>,
        kind: ReservationType,
    ) -> IoFuture<Result<(), IoError>> {
        self.as_registrant(key, Command::preempt_and_abort(key, victim, kind))
    }
}

fn status(path: &Path) -> Result<ReservationStatus, IoError> {
    let keys = read_list(path, Query::Keys, pages::keys)?;
    Ok(ReservationStatus {
        keys,
        reservation: read_list(path, Query::Reservation, pages::reservation)?,
    })
}

/// Sends PERSISTENT RESERVE IN, with a larger buffer if the result does not fit.
pub(super) fn read_list<T>(
    path: &Path,
    query: Query,
    decode: fn(&[u8]) -> Option<T>,
) -> Result<T, IoError> {
    for size in LIST_SIZES {
        if let Some(list) = decode(&path.call(&Command::query(query, size))?) {
            return Ok(list);
        }
    }
    Err(IoError::Failed(format!("{} returns an incomplete list: {query:?}", path.name.device)))
}

/// No command returns the key of its own path on every transport. But replacing a key by itself
/// succeeds only if the path has that key, and changes nothing. The same holds for having none.
fn find_key(path: &Path, persist: bool) -> Result<Option<ReservationKey>, IoError> {
    let has = |key: Option<ReservationKey>| {
        let command = Command::register([key, key], persist);
        match path.send(&command) {
            Outcome::Conflict => Ok(false),
            other => path.result(&command, other).map(|_| true),
        }
    };
    for likely in path.key().map(Some).into_iter().chain([None]) {
        if has(likely)? {
            return Ok(likely);
        }
    }
    let keys: BTreeSet<_> = read_list(path, Query::Keys, pages::keys)?.into_iter().collect();
    for key in keys {
        if has(Some(key))? {
            return Ok(Some(key));
        }
    }
    Err(IoError::Failed(format!("the key of {} changed while it was read", path.name.device)))
}
