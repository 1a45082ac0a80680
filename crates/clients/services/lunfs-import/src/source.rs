//! The location of an image: a file, a block device or a URL.
//!
//! A qemu-img without HTTP support reads through nbdkit over a socket pair. No port or socket file
//! exists that other processes could reach or that could be left over.
//!
//! ```text
//! server <-- HTTP -- nbdkit <-- NBD, socket pair -- qemu-img --> the disk
//! ```

use std::ffi::OsString;
use std::fmt;
use std::io::{ErrorKind, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use lunfs_client::failure::refusal;
use lunfs_image::chain::Graph;
use lunfs_sys::kill_on_parent_exit;
use serde_json::{Value, json};

/// Schemes that qemu-img and nbdkit fetch with curl.
const BY_CURL: &[&str] = &["http", "https", "ftp", "ftps"];
/// Timeout in seconds for a request of a few MiB. qemu-img's default of 5 fails on links below 30
/// Mbit/s.
const REQUEST_MAX: u32 = 300;

/// An image as an argument of qemu-img.
pub struct Source {
    /// Display name.
    pub shown: String,
    /// Name passed to qemu-img.
    name: OsString,
    access: Access,
    /// The path given to qemu-img and the display name of each file.
    files: Vec<(String, String)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Local files or block devices.
    Files,
    /// A protocol driver of qemu-img, without a fallback.
    Protocol,
    /// The curl driver of qemu-img, with nbdkit as a fallback.
    Curl,
    /// Through nbdkit.
    Nbdkit,
}

impl Source {
    /// Parses a URL or another protocol specification; `None` for a file name.
    pub fn by_protocol(from: &Path) -> Option<Source> {
        let url = from.to_str()?;
        let scheme = scheme(url)?;
        let shown = url.to_owned();
        if !BY_CURL.contains(&scheme) {
            let (name, files) = (url.into(), Vec::new());
            return Some(Source { shown, name, access: Access::Protocol, files });
        }
        let file = json!({ "driver": scheme, "url": url, "timeout": REQUEST_MAX });
        let name = format!("json:{}", json!({ "file": file })).into();
        Some(Source { shown, name, access: Access::Curl, files: Vec::new() })
    }

    /// An image whose files are open here.
    pub fn of_graph(shown: &str, graph: &Graph) -> Source {
        let files = graph.names().map(|(name, shown)| (name, shown.to_owned())).collect();
        let name = format!("json:{}", graph.node).into();
        Source { shown: shown.to_owned(), name, access: Access::Files, files }
    }

    /// The same image through nbdkit, if that supports the protocol.
    pub fn by_nbdkit(&self) -> Option<Source> {
        let server = json!({ "type": "fd", "str": "0" });
        let name = format!("json:{}", json!({ "file": { "driver": "nbd", "server": server } }));
        let is_possible = self.access == Access::Curl;
        let shown = self.shown.clone();
        let name = name.into();
        is_possible.then(|| Source { shown, name, access: Access::Nbdkit, files: Vec::new() })
    }

    /// One of the nodes of its graph.
    pub fn of_node(&self, node: &Value) -> Source {
        let Source { shown, access, files, .. } = self;
        let (shown, files) = (shown.clone(), files.clone());
        Source { shown, name: format!("json:{node}").into(), access: *access, files }
    }

    /// Whether the source is a JSON block node that includes its driver.
    pub fn is_described(&self) -> bool {
        self.access == Access::Protocol && self.shown.starts_with("json:")
    }

    /// Whether siblings on the server can be addressed by changing the URL's path.
    pub fn has_path(&self) -> bool {
        matches!(self.access, Access::Curl | Access::Nbdkit)
    }

    /// `qemu-img OPTIONS IMAGE [TARGET]`.
    pub fn call(&self, options: &[&str], target: Option<&Path>) -> Result<Call> {
        let mut command = Command::new("qemu-img");
        command.args(options).arg(&self.name).args(target);
        self.connected(command)
    }

    /// `qemu-img dd OPTIONS if=IMAGE of=TARGET`.
    pub fn call_dd(&self, options: &[&str], target: &str) -> Result<Call> {
        let mut command = Command::new("qemu-img");
        let mut input = OsString::from("if=");
        input.push(&self.name);
        command.arg("dd").args(options).arg(input).arg(format!("of={target}"));
        self.connected(command)
    }

    /// `qemu-nbd OPTIONS IMAGE`.
    pub fn server(&self, options: &[&str]) -> Command {
        let mut command = Command::new("qemu-nbd");
        command.args(options).arg(&self.name);
        command
    }

    fn connected(&self, mut command: Command) -> Result<Call> {
        // Error messages are matched by text.
        command.env("LC_ALL", "C");
        let nbdkit = match self.access {
            Access::Nbdkit => {
                let (ours, its) = UnixStream::pair()?;
                command.stdin(OwnedFd::from(ours));
                Some(Nbdkit::start(&self.shown, its)?)
            }
            _ => {
                command.stdin(Stdio::null());
                None
            }
        };
        Ok(Call { command, nbdkit })
    }

    /// Replaces internal names in a message with display names.
    pub fn with_display_names(&self, message: &str) -> String {
        let message = message.replace(&*self.name.to_string_lossy(), &self.shown);
        self.files.iter().fold(message, |message, (name, shown)| message.replace(name, shown))
    }
}

/// A prepared qemu-img invocation.
pub struct Call {
    /// The command to run.
    pub command: Command,
    /// The nbdkit that serves the image; killed on drop.
    pub nbdkit: Option<Nbdkit>,
}

/// An nbdkit that serves one client.
pub struct Nbdkit(Child);

impl Nbdkit {
    fn start(url: &str, client: UnixStream) -> Result<Nbdkit> {
        let client = OwnedFd::from(client);
        let mut command = Command::new("nbdkit");
        command.args(["--single", "--readonly", "curl"]);
        command.arg(format!("url={url}")).arg(format!("timeout={REQUEST_MAX}"));
        command.stdin(client.try_clone()?).stdout(client).stderr(Stdio::piped());
        // Only this process receives Ctrl-C, and kills the child.
        let child = kill_on_parent_exit(command.process_group(0)).spawn();
        Ok(Nbdkit(child.map_err(|e| missing(&command, &e))?))
    }

    /// Kills nbdkit and returns its errors, which it prints before replying to the client. They fit
    /// into the pipe because the client gives up after the first few.
    pub fn kill_and_read_errors(&mut self) -> Vec<String> {
        self.end();
        let mut message = Vec::new();
        if let Some(mut stderr) = self.0.stderr.take() {
            // A failed read only loses detail from an error that is reported anyway.
            drop(stderr.read_to_end(&mut message));
        }
        String::from_utf8_lossy(&message).lines().map(str::to_owned).collect()
    }

    fn end(&mut self) {
        // It may already have exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Drop for Nbdkit {
    fn drop(&mut self) {
        self.end();
    }
}

/// The protocol prefix of a name, as in qemu-img. Write `./nbd:x` for a file of that name.
fn scheme(name: &str) -> Option<&str> {
    let (scheme, rest) = name.split_once(':')?;
    let is_word = scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let has_short_form = matches!(scheme, "nbd" | "json");
    (is_word && (rest.starts_with("//") || has_short_form)).then_some(scheme)
}

/// The error for an nbdkit that is not installed.
#[derive(Debug)]
pub struct NbdkitMissing;

impl fmt::Display for NbdkitMissing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("nbdkit is not installed")
    }
}

impl std::error::Error for NbdkitMissing {}

/// The error for a command that cannot be started.
pub fn missing(command: &Command, error: &std::io::Error) -> anyhow::Error {
    let name = command.get_program().to_string_lossy();
    match error.kind() {
        ErrorKind::NotFound if name == "nbdkit" => NbdkitMissing.into(),
        ErrorKind::NotFound => {
            refusal!(NotFound, "{name} is not installed (Debian: qemu-utils, Fedora: qemu-img)")
        }
        _ => refusal!(Failed, "{name} cannot be started: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_no_protocol() {
        for file in ["/a/b.qcow2", "b", "./nbd:x", "vm:1", "a b://c", "/a://b"] {
            assert_eq!(scheme(file), None, "{file}");
        }
        for (url, its) in [
            ("https://h/a.img", "https"),
            ("nbd+unix:///?socket=a", "nbd+unix"),
            ("nbd:unix:/a", "nbd"),
            ("json:{}", "json"),
        ] {
            assert_eq!(scheme(url), Some(its));
        }
    }

    #[test]
    fn nbdkit_is_the_fallback_for_curl_schemes() {
        let by_nbdkit = |url: &str| Source::by_protocol(Path::new(url)).expect("a URL").by_nbdkit();
        let source = by_nbdkit("http://h/a").expect("curl fetches it");
        assert!(source.by_nbdkit().is_none(), "once is enough");
        assert!(by_nbdkit("ssh://h/a").is_none());
    }

    #[test]
    fn messages_use_display_names() {
        let source = Source::by_protocol(Path::new("http://h/a")).expect("a URL");
        let name = source.name.to_string_lossy();
        assert_eq!(
            source.with_display_names(&format!("cannot open '{name}'")),
            "cannot open 'http://h/a'"
        );
    }
}
