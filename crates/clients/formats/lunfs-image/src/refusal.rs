//! Errors that a caller can tell apart without reading their messages, which contain file names.

use std::borrow::Cow;
use std::{fmt, io};

use rustix::io::Errno;

/// Why an image is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A remote or unpacked image refers to other files.
    ExternalFiles,
    /// Other data follows the end of the image.
    TrailingData,
    /// Data is missing or cannot be decoded.
    Truncated,
    /// The extension promises compression that the contents lack.
    NotPacked,
    /// A file was modified after it was opened.
    Changed,
    /// A later link of its chain exists.
    Outdated,
    /// The files of a chain differ in their capacities.
    Capacity,
    /// A file differs from its checksum in a manifest.
    Manifest,
}

impl Reason {
    /// The reason of an error, if it has one. A stream's own reason overrides that of its reader.
    pub fn of(error: &anyhow::Error) -> Option<Reason> {
        let mut of_streams =
            error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref());
        let of_stream = of_streams.find_map(|inner| inner.downcast_ref::<Refusal>());
        of_stream.or_else(|| error.downcast_ref()).map(|refusal| refusal.reason)
    }

    pub(crate) fn error(self, message: String) -> Refusal {
        Refusal { reason: self, message: Cow::Owned(message) }
    }

    pub(crate) const fn fixed_error(self, message: &'static str) -> Refusal {
        Refusal { reason: self, message: Cow::Borrowed(message) }
    }
}

/// A message with its reason.
#[derive(Debug)]
pub(crate) struct Refusal {
    reason: Reason,
    message: Cow<'static, str>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// The error for a name that leads to no regular file within the sources.
#[derive(Debug)]
pub(crate) struct NotFound(pub String);

impl fmt::Display for NotFound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotFound {}

/// Adds a message to the error of a system call that looks up a name.
pub(crate) fn lookup_error(cause: Errno, message: String) -> anyhow::Error {
    let error = anyhow::Error::new(cause);
    match cause {
        Errno::NOENT | Errno::NOTDIR => error.context(NotFound(message)),
        // A file system has no file with a name that it cannot store.
        Errno::NAMETOOLONG | Errno::ILSEQ | Errno::INVAL => error.context(NotFound(message)),
        _ => error.context(message),
    }
}

/// `None` if the file does not exist. All other errors stay errors.
pub(crate) fn if_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(why) if why.is::<NotFound>() => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::raw;

    /// Regression: advice was chosen by the words of the message, including the file name.
    #[test]
    fn file_name_does_not_affect_the_reason() {
        let short = raw::check("after its end", &[], 1, raw::ADD_FORMAT).unwrap_err();
        assert_eq!(Reason::of(&short.context("outer")), Some(Reason::Truncated));
        let unfinished = raw::ensure_finished("is truncated.part", |_| false).unwrap_err();
        assert_eq!(Reason::of(&unfinished), None);
    }

    #[test]
    fn reason_of_a_stream_overrides_that_of_its_reader() {
        let read = |error: io::Error| anyhow!(error).context(Reason::Truncated.fixed_error("a"));
        let trailing = io::Error::other(Reason::TrailingData.fixed_error("b"));
        assert_eq!(Reason::of(&read(trailing)), Some(Reason::TrailingData));
        assert_eq!(Reason::of(&read(io::Error::other("c"))), Some(Reason::Truncated));
    }
}
