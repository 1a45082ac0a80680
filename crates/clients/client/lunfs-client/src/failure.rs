//! The kind of a command's error, for scripts, and its exit code.
//!
//! A client makes an error from text only with [`refusal!`], [`refuse!`] or [`require!`], which
//! need a kind. `Failed` is for work that has gone wrong, not for a request that is declined.
//!
//! Callers take some kinds for an answer: `NotFound`, `Busy`, `NoSpace` and `Corrupt`. So a
//! function that cannot tell whether something is there, or in use, says `Failed`.

use std::io;

pub use lunfs_api::ErrorKind;
use lunfs_api::Failure;
use lunfs_rules::Kind;
use lunfs_rules::disk_state::{Condition, Fact};
use lunfs_sys::HostError;

/// An error with exit code 2: the command could not run and has no result.
#[derive(Debug)]
pub struct CouldNotRun(pub String);

impl std::fmt::Display for CouldNotRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CouldNotRun {}

/// A refusal that a command has decided itself.
#[derive(Debug)]
struct Refused(Failure);

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl std::error::Error for Refused {}

/// An error of this kind.
pub fn refused(kind: ErrorKind, message: String) -> anyhow::Error {
    Refused(Failure::new(kind, message)).into()
}

/// An error with a variant of [`ErrorKind`] and a formatted message.
#[macro_export]
macro_rules! refusal {
    ($kind:ident, $($message:tt)+) => {
        $crate::failure::refused($crate::failure::ErrorKind::$kind, format!($($message)+))
    };
}

/// Returns a [`refusal!`].
#[macro_export]
macro_rules! refuse {
    ($($refusal:tt)+) => {
        return Err($crate::failure::refusal!($($refusal)+))
    };
}

/// Returns a [`refusal!`] unless a condition holds.
#[macro_export]
macro_rules! require {
    ($condition:expr, $($refusal:tt)+) => {
        if !$condition {
            $crate::failure::refuse!($($refusal)+);
        }
    };
}

pub use {refusal, refuse, require};

/// The refusal by a part of the state of the disk at `path`.
pub fn refused_by(fact: &Fact, path: &str) -> anyhow::Error {
    let (cause, remedy) = (fact.describe(|_| None), fact.remedy(path));
    let kind = match fact.condition.kind() {
        Kind::NotFound => ErrorKind::NotFound,
        Kind::Invalid => ErrorKind::Invalid,
        Kind::ReadOnly => ErrorKind::ReadOnly,
        Kind::Corrupt => ErrorKind::Corrupt,
        _ => ErrorKind::Busy,
    };
    let failure = Failure::new(kind, format!("{path}: {cause}. {remedy}"));
    Refused(Failure { condition: Some(fact.condition.name().into()), ..failure }).into()
}

/// The same failure, with a further sentence at the end of its message.
pub fn with_advice(error: &anyhow::Error, advice: &str) -> anyhow::Error {
    let failure = failure_of(error);
    Refused(Failure { message: format!("{}. {advice}", failure.message), ..failure }).into()
}

/// The kind and condition of the first cause that has one, with the whole message.
pub fn failure_of(error: &anyhow::Error) -> Failure {
    let typed = error.chain().find_map(|cause| {
        let own = cause.downcast_ref().map(|Refused(failure)| failure);
        own.or_else(|| cause.downcast_ref::<HostError>()?.failure())
    });
    let kind = typed.map_or_else(|| kind_of(error), |failure| failure.kind.clone());
    Failure {
        kind,
        condition: typed.and_then(|failure| failure.condition.clone()),
        message: format!("{error:#}"),
    }
}

/// Whether an access that has failed so proves that no file has its path.
pub fn is_absent(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(kind, NotFound | NotADirectory | InvalidFilename)
}

/// The result of an access to a path, or `None` if no file has that path.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_absent(error.kind()) => Ok(None),
        result => result.map(Some),
    }
}

/// The kind of the first I/O error among the causes.
pub fn io_kind_of(error: &anyhow::Error) -> Option<io::ErrorKind> {
    error.chain().find_map(|cause| {
        let errno = cause.downcast_ref::<rustix::io::Errno>().map(|errno| errno.kind());
        errno.or_else(|| Some(cause.downcast_ref::<io::Error>()?.kind()))
    })
}

fn kind_of(error: &anyhow::Error) -> ErrorKind {
    match io_kind_of(error) {
        Some(io::ErrorKind::NotFound) => ErrorKind::NotFound,
        Some(io::ErrorKind::AlreadyExists) => ErrorKind::Exists,
        Some(io::ErrorKind::PermissionDenied) => ErrorKind::Denied,
        Some(io::ErrorKind::ResourceBusy) => ErrorKind::Busy,
        Some(io::ErrorKind::ReadOnlyFilesystem) => ErrorKind::ReadOnly,
        Some(io::ErrorKind::StorageFull) => ErrorKind::NoSpace,
        _ if error.downcast_ref().is_some_and(HostError::is_invalid) => ErrorKind::Invalid,
        _ => ErrorKind::Failed,
    }
}

/// Whether this condition of a disk has refused a request.
pub fn is_refused_by(error: &anyhow::Error, condition: Condition) -> bool {
    failure_of(error).condition.as_deref() == Some(condition.name())
}

/// Whether a daemon has answered with this kind of error.
pub fn is_reply(error: &anyhow::Error, kind: &ErrorKind) -> bool {
    error.downcast_ref::<HostError>().is_some_and(|error| error.is_reply(kind))
}

/// Whether a daemon has answered that a name is free, or is not that of a disk. The kind of
/// [`failure_of`] does not prove that: it is also `NotFound` if the daemon's socket is missing.
pub fn is_no_disk(error: &anyhow::Error) -> bool {
    is_reply(error, &ErrorKind::NotFound) || is_reply(error, &ErrorKind::NotADisk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_can_tell_that_there_is_no_disk() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, "a reply"));
        for (error, expected) in [
            (reply(ErrorKind::NotFound), true),
            (reply(ErrorKind::NotADisk), true),
            (reply(ErrorKind::Io), false),
            (HostError::timeout("a hung daemon"), false),
            (HostError::io("a missing socket", io::ErrorKind::NotFound), false),
        ] {
            let error = anyhow::Error::from(error).context("a request");
            assert_eq!(is_no_disk(&error), expected, "{error:#}");
        }
    }
}
