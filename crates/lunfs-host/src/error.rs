//! The error type of this crate: a message for the operator, and the underlying I/O error.

use std::io;

/// A failed operation on the host.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    message: String,
    source: Option<io::Error>,
    is_timeout: bool,
}

/// Result of this crate.
pub type Result<T, E = HostError> = std::result::Result<T, E>;

impl HostError {
    /// An error that no system call caused.
    pub fn new(message: impl Into<String>) -> HostError {
        HostError { message: message.into(), source: None, is_timeout: false }
    }

    /// An error that a system call caused.
    pub fn io(message: impl Into<String>, cause: impl Into<io::Error>) -> HostError {
        HostError { message: message.into(), source: Some(cause.into()), is_timeout: false }
    }

    /// A peer did not respond in time.
    pub fn timeout(message: impl Into<String>) -> HostError {
        HostError { message: message.into(), source: None, is_timeout: true }
    }

    /// Whether the operation timed out, which leaves its outcome unknown.
    pub fn is_timeout(&self) -> bool {
        self.is_timeout
    }

    /// The kind of the underlying I/O error, if any.
    pub fn kind(&self) -> Option<io::ErrorKind> {
        self.source.as_ref().map(io::Error::kind)
    }

    /// The message and its cause on one line.
    pub fn full_message(&self) -> String {
        match &self.source {
            Some(cause) => format!("{}: {cause}", self.message),
            None => self.message.clone(),
        }
    }
}
