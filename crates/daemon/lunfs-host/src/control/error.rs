//! The failures of requests, and their kinds on the wire.

use lunfs_api::{Call, ErrorKind, Failure, Response};
use lunfs_core::{Error, Kind};
use lunfs_sys::HostError;

/// A failed request.
#[derive(Debug)]
pub(super) struct RequestError(pub Failure);

/// The result of a request.
pub(super) type Outcome<T> = Result<T, RequestError>;

impl RequestError {
    pub fn new(kind: ErrorKind, message: String) -> RequestError {
        RequestError(Failure::new(kind, message))
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> RequestError {
        let condition = error.refusal.map(|fact| fact.condition.name().into());
        RequestError(Failure { kind: kind_of(error.kind), condition, message: error.what })
    }
}

impl From<HostError> for RequestError {
    fn from(error: HostError) -> RequestError {
        RequestError::new(ErrorKind::Failed, error.full_message())
    }
}

/// The response to the request `C`.
pub(super) fn respond<C: Call>(outcome: Outcome<C::Reply>) -> Response {
    match outcome {
        Ok(reply) => Response::ok::<C>(&reply),
        Err(RequestError(failure)) => Response::Error(failure),
    }
}

fn kind_of(kind: Kind) -> ErrorKind {
    match kind {
        Kind::NotFound | Kind::Stale | Kind::NoAttribute => ErrorKind::NotFound,
        Kind::Exists => ErrorKind::Exists,
        Kind::NotEmpty => ErrorKind::NotEmpty,
        Kind::Invalid
        | Kind::IsDirectory
        | Kind::NotDirectory
        | Kind::TooLong
        | Kind::TooLarge
        | Kind::TooManyLinks => ErrorKind::Invalid,
        Kind::Busy | Kind::Locked | Kind::Incomplete | Kind::Absent | Kind::Deadlock => {
            ErrorKind::Busy
        }
        Kind::NoSpace => ErrorKind::NoSpace,
        Kind::ReadOnly => ErrorKind::ReadOnly,
        Kind::Unsupported => ErrorKind::Unsupported,
        Kind::Corrupt => ErrorKind::Corrupt,
        Kind::Io => ErrorKind::Io,
        Kind::Stopped => ErrorKind::Stopped,
        Kind::NoLocks | Kind::Interrupted => ErrorKind::Failed,
    }
}
