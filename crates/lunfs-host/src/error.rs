//! The error type of this crate: a message for the operator, and the underlying I/O error.

use std::io;

/// A failed operation on the host.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    message: String,
    source: Option<io::Error>,
    is_silence: bool,
}

/// Result of this crate.
pub type Result<T, E = HostError> = std::result::Result<T, E>;

impl HostError {
    /// An error that no system call caused.
    pub fn new(message: impl Into<String>) -> HostError {
        HostError { message: message.into(), source: None, is_silence: false }
    }

    /// An error that a system call caused.
    pub fn io(message: impl Into<String>, cause: impl Into<io::Error>) -> HostError {
        HostError { message: message.into(), source: Some(cause.into()), is_silence: false }
    }

    /// A peer did not respond in time.
    pub fn silence(message: impl Into<String>) -> HostError {
        HostError { message: message.into(), source: None, is_silence: true }
    }

    /// Whether the operation timed out, which leaves its outcome unknown.
    pub fn is_silence(&self) -> bool {
        self.is_silence
    }

    /// The kind of the underlying I/O error, if any.
    pub fn kind(&self) -> Option<io::ErrorKind> {
        self.source.as_ref().map(io::Error::kind)
    }

    /// The message and its cause on one line.
    pub fn sentence(&self) -> String {
        match &self.source {
            Some(cause) => format!("{}: {cause}", self.message),
            None => self.message.clone(),
        }
    }
}
