//! The one parser of a repository's location in restic's notation. No I/O.
//!
//! Invariant: neither its errors nor the name of a location hold a secret.

use anyhow::{Context, Result, bail, ensure};
use percent_encoding::percent_decode_str;

/// A location. It has no `Debug`, which would print its login.
pub enum Location<'a> {
    /// A path.
    Directory(&'a str),
    /// A server of restic's REST protocol.
    Rest {
        /// Without the login.
        url: String,
        /// A user, perhaps with a colon and a password, as the URL has escaped them.
        login: Option<&'a str>,
    },
    /// A bucket.
    S3(Bucket<'a>),
}

/// A place in a bucket of S3.
pub struct Bucket<'a> {
    /// As it was given, after `s3:`.
    url: &'a str,
    pub(super) scheme: &'a str,
    pub(super) host: &'a str,
    pub(super) name: String,
    /// Empty, or with a final slash.
    pub(super) prefix: String,
}

/// The login of a URL without its scheme, and the rest. A path may have an `@` too.
fn split_login(url: &str) -> (Option<&str>, &str) {
    let server = url.split('/').next().unwrap_or_default();
    let is_port = |text: &str| text.ends_with(']') || text.parse::<u16>().is_ok();
    let has_slash_in_password = server.rsplit_once(':').is_some_and(|(_, port)| !is_port(port));
    let at = server.rfind('@').or(url.rfind('@').filter(|_| has_slash_in_password));
    at.map_or((None, url), |at| (Some(&url[..at]), &url[at + 1..]))
}

impl<'a> Bucket<'a> {
    pub(super) fn parse(url: &'a str) -> Result<Bucket<'a>> {
        let (scheme, rest) =
            url.split_once("://").unwrap_or(("https", url.trim_start_matches('/')));
        let (host, path) = rest.split_once('/').context("s3: needs a server and a bucket")?;
        let has_keys = host.contains('@') || path.contains('@') && host.contains(':');
        ensure!(!has_keys, "the keys of S3 belong in the environment, not in its URL");
        // restic decodes only the form with a scheme.
        let path = if url.contains("://") {
            percent_decode_str(path).decode_utf8()?.into_owned()
        } else {
            path.into()
        };
        let mut parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
        let name = parts.next().context("s3: needs a bucket")?.into();
        let prefix = parts.map(|part| format!("{part}/")).collect();
        Ok(Bucket { url, scheme, host, name, prefix })
    }
}

impl<'a> Location<'a> {
    /// Parses it.
    pub fn parse(text: &'a str) -> Result<Location<'a>> {
        Ok(match text.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
            None => Location::Directory(text),
            Some(("local", path)) => Location::Directory(path),
            Some(("rest", url)) => {
                let (scheme, rest) = url.split_once("://").context("rest: needs a URL")?;
                let (login, place) = split_login(rest);
                ensure!(!place.contains(['?', '#']), "the URL of rest: must end with its path");
                Location::Rest { url: format!("{scheme}://{}", place.trim_end_matches('/')), login }
            }
            Some(("s3", url)) => Location::S3(Bucket::parse(url)?),
            Some(_) => bail!("a repository is a directory, rest:URL or s3:URL"),
        })
    }

    /// The only form of it that may be printed or stored.
    pub fn name(&self) -> String {
        match self {
            Location::Directory(path) => (*path).into(),
            Location::Rest { url, .. } => format!("rest:{url}"),
            Location::S3(bucket) => format!("s3:{}", bucket.url),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_and_no_error_has_a_secret() {
        for (text, name) in [
            ("rest:https://me:secret@host:8000/a@b/", Some("rest:https://host:8000/a@b")),
            ("rest:http://me:secret/@x@host/", Some("rest:http://host")),
            ("rest:http://h:80/me@x", Some("rest:http://h:80/me@x")),
            ("rest:http://[::1]/me@x", Some("rest:http://[::1]/me@x")),
            ("rest:http://me:secret@s@h/me@x", Some("rest:http://h/me@x")),
            ("s3:host/bucket/dir", Some("s3:host/bucket/dir")),
            ("local:/a:b", Some("/a:b")),
            ("rest:me:secret@host/", None),
            ("rest:http://host/x?token=secret", None),
            ("s3:key:secret@host/bucket", None),
            ("s3:https://key:secret/more@host/bucket", None),
            ("https://me:secret@host/", None),
        ] {
            let parsed = Location::parse(text).map(|location| location.name());
            assert_eq!(parsed.as_deref().ok(), name);
            let shown = parsed.unwrap_or_else(|error| format!("{error:#}"));
            assert!(!shown.contains("secret"), "{shown}");
        }
    }
}
