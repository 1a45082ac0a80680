//! The error of both sides: a message for the operator, and the underlying I/O error.

use std::io;

use lunfs_api::{ErrorKind, Failure};

/// A failed operation on the host.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    message: String,
    source: Option<io::Error>,
    is_timeout: bool,
    is_invalid: bool,
    failure: Option<Box<Failure>>,
}

/// A result whose error is a [`HostError`] by default.
pub type Result<T, E = HostError> = std::result::Result<T, E>;

impl HostError {
    /// An error that no system call caused.
    pub fn new(message: impl Into<String>) -> HostError {
        let message = message.into();
        HostError { message, source: None, is_timeout: false, is_invalid: false, failure: None }
    }

    /// An argument is not what the command needs.
    pub fn invalid(message: impl Into<String>) -> HostError {
        HostError { is_invalid: true, ..HostError::new(message) }
    }

    /// Whether it is about an unfit argument.
    pub fn is_invalid(&self) -> bool {
        self.is_invalid
    }

    /// An error that a system call caused.
    pub fn io(message: impl Into<String>, cause: impl Into<io::Error>) -> HostError {
        HostError { source: Some(cause.into()), ..HostError::new(message) }
    }

    /// Whether a daemon has responded with a failure, of any kind.
    pub fn is_refusal(&self) -> bool {
        self.failure.is_some()
    }

    /// A peer did not respond in time.
    pub fn timeout(message: impl Into<String>) -> HostError {
        HostError { is_timeout: true, ..HostError::new(message) }
    }

    /// A daemon has responded with a failure.
    pub fn of_daemon(failure: Failure) -> HostError {
        HostError { failure: Some(Box::new(failure.clone())), ..HostError::new(failure.message) }
    }

    /// The failure with which a daemon has responded.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_deref()
    }

    /// Whether a daemon has responded with a failure of this kind.
    pub fn is_reply(&self, kind: &ErrorKind) -> bool {
        self.failure().is_some_and(|failure| failure.kind == *kind)
    }

    /// Whether the operation timed out, which leaves its outcome unknown.
    pub fn is_timeout(&self) -> bool {
        self.is_timeout
    }

    /// The kind of the underlying I/O error, if any.
    pub fn kind(&self) -> Option<io::ErrorKind> {
        self.source.as_ref().map(io::Error::kind)
    }

    /// The number of its cause, for those that have no kind.
    pub fn errno(&self) -> Option<i32> {
        self.source.as_ref()?.raw_os_error()
    }

    /// The message and its cause on one line.
    pub fn full_message(&self) -> String {
        match &self.source {
            Some(cause) => format!("{}: {cause}", self.message),
            None => self.message.clone(),
        }
    }
}
