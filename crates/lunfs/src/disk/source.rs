//! Where an image is: a file or block device, or what qemu-img reads by a protocol.
//!
//! A qemu-img that does not speak HTTP gets the image from nbdkit, over a socket that only these
//! two have: there is no port or file by which others could reach it, and nothing is left behind.
//!
//! ```text
//! server <-- HTTP -- nbdkit <-- NBD, a pair of sockets -- qemu-img --> the disk
//! ```

use std::ffi::OsString;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use lunfs_host::ends_with_us;
use serde_json::{Value, json};

use super::image::chain::Graph;
use super::qemu_img::missing;

/// What curl fetches, for qemu-img and for nbdkit.
const BY_CURL: &[&str] = &["http", "https", "ftp", "ftps"];
/// Seconds for one request of some MiB. With the 5 that qemu-img has by itself, a line of less than
/// 30 Mbit/s is too slow.
const REQUEST_MAX: u32 = 300;

/// An image, as programs are told of it.
pub struct Source {
    /// As people call it.
    pub shown: String,
    /// As qemu-img opens it.
    name: OsString,
    access: Access,
    /// Names that qemu-img has for files, and those that people have.
    files: Vec<(String, String)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Files or block devices of this machine.
    Files,
    /// qemu-img speaks its protocol, or nobody here does.
    Protocol,
    /// The same, but nbdkit could do it, too.
    Curl,
    /// nbdkit does it.
    Nbdkit,
}

impl Source {
    /// A URL, or whatever else qemu-img reads by a protocol; `None` for the name of a file.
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

    /// The same for a qemu-img that does not speak its protocol, if nbdkit may.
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

    /// It is described in JSON, down to the driver that reads it.
    pub fn is_described(&self) -> bool {
        self.access == Access::Protocol && self.shown.starts_with("json:")
    }

    /// The files beside it on its server have names as its own.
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

    fn connected(&self, mut command: Command) -> Result<Call> {
        // We look for words of its errors.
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

    /// What programs say of it, with its name as people know it.
    pub fn in_words(&self, said: &str) -> String {
        let said = said.replace(&*self.name.to_string_lossy(), &self.shown);
        self.files.iter().fold(said, |said, (name, shown)| said.replace(name, shown))
    }
}

/// A qemu-img that can be started.
pub struct Call {
    /// How.
    pub command: Command,
    /// Who brings it the image, until this is dropped.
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
        // Ctrl-C is for us: we end it.
        let child = ends_with_us(command.process_group(0)).spawn();
        Ok(Nbdkit(child.map_err(|e| missing(&command, &e))?))
    }

    /// Ends it, and returns its errors: it says them before it answers its client. They fit into a
    /// pipe, since that client gives up after the first ones.
    pub fn exit_records(&mut self) -> Vec<String> {
        self.end();
        let mut said = Vec::new();
        if let Some(mut stderr) = self.0.stderr.take() {
            // What cannot be read is missing in the error, which is there without it.
            drop(stderr.read_to_end(&mut said));
        }
        String::from_utf8_lossy(&said).lines().map(str::to_owned).collect()
    }

    fn end(&mut self) {
        // It may have ended, which is as good.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Drop for Nbdkit {
    fn drop(&mut self) {
        self.end();
    }
}

/// The protocol of what is no file, as qemu-img has them. A file with such a name is `./nbd:x`.
fn scheme(name: &str) -> Option<&str> {
    let (scheme, rest) = name.split_once(':')?;
    let is_word = scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let has_short_form = matches!(scheme, "nbd" | "json");
    (is_word && (rest.starts_with("//") || has_short_form)).then_some(scheme)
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
    fn nbdkit_is_for_what_curl_fetches() {
        let by_nbdkit = |url: &str| Source::by_protocol(Path::new(url)).expect("a URL").by_nbdkit();
        let source = by_nbdkit("http://h/a").expect("curl fetches it");
        assert!(source.by_nbdkit().is_none(), "once is enough");
        assert!(by_nbdkit("ssh://h/a").is_none());
    }

    #[test]
    fn people_read_names_that_they_know() {
        let source = Source::by_protocol(Path::new("http://h/a")).expect("a URL");
        let name = source.name.to_string_lossy();
        assert_eq!(source.in_words(&format!("cannot open '{name}'")), "cannot open 'http://h/a'");
    }
}
