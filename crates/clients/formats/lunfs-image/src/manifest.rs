//! The manifest of an OVF: lines such as `SHA256(disk1.vmdk)= 9f86...`.

use std::io::{self, BufReader, Read};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use lunfs_sys::text::hex;
use sha2::digest::DynDigest;

use crate::blob::{Blob, Stream};
use crate::refusal::Reason;

/// The most bytes of a manifest.
pub const LEN_MAX: usize = 1 << 20;
const ALGORITHMS: [Algorithm; 3] = [
    Algorithm { name: "SHA1", begin: || Box::new(sha1::Sha1::default()) },
    Algorithm { name: "SHA256", begin: || Box::new(sha2::Sha256::default()) },
    Algorithm { name: "SHA512", begin: || Box::new(sha2::Sha512::default()) },
];

struct Algorithm {
    name: &'static str,
    begin: fn() -> Box<dyn DynDigest>,
}

struct Line {
    /// The directory of its manifest, with a final slash.
    dir: Rc<str>,
    algorithm: String,
    name: String,
    sum: String,
}

/// The checksums of files, by their names without directories.
#[derive(Default)]
pub struct Manifest(Vec<Line>);

/// Checksums that are being computed.
#[derive(Default)]
pub(crate) struct Sums(Vec<(&'static str, Box<dyn DynDigest>)>);

/// Adds all that is read to checksums.
pub(crate) struct Summed<'a, R>(pub R, pub &'a mut Sums);

impl<R: Read> Read for Summed<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Summed(stream, Sums(sums)) = self;
        let len = stream.read(into)?;
        sums.iter_mut().for_each(|(_, sum)| sum.update(&into[..len]));
        Ok(len)
    }
}

/// Whether a file has the name of a manifest. macOS adds files that begin with a dot.
pub(crate) fn is_manifest(path: &str) -> bool {
    let name = key(path);
    name.ends_with(".mf") && !name.starts_with('.') && !path.contains("META-INF/")
}

/// A name in a URL, as a file has it.
pub(crate) fn unescaped(name: &str) -> String {
    percent_encoding::percent_decode_str(name).decode_utf8_lossy().into()
}

fn key(path: &str) -> String {
    unescaped(path.rsplit(['/', '\\']).next().unwrap_or(path).trim()).to_lowercase()
}

/// The algorithm, name and checksum of a line such as `SHA1(name)= sum`.
fn tagged(line: &str) -> Option<[&str; 3]> {
    let (algorithm, rest) = line.split_once('(')?;
    let (name, sum) = rest.rsplit_once(')')?;
    // OpenSSL 3 writes SHA2-256.
    let algorithm = algorithm.trim().to_uppercase().replace("2-", "").replace('-', "");
    Some([
        ALGORITHMS.iter().find(|known| known.name == algorithm)?.name,
        name,
        sum.trim().strip_prefix('=')?.trim(),
    ])
}

/// The algorithm, name and checksum of a line of `sha256sum`.
fn untagged(line: &str) -> Option<[&str; 3]> {
    let (sum, name) = line.split_once(' ')?;
    let fits = |known: &&Algorithm| (known.begin)().output_size() * 2 == sum.len();
    let algorithm = ALGORITHMS.iter().find(fits)?.name;
    Some([algorithm, name.trim_start_matches('*'), sum])
}

impl Manifest {
    /// Adds the lines of the file at a path.
    pub fn add(&mut self, path: &str, bytes: &[u8]) -> Result<()> {
        ensure!(bytes.len() <= LEN_MAX && self.0.len() < LEN_MAX / 64, "the manifest is too long");
        let dir = Rc::from(path.trim_start_matches("./").trim_end_matches(|c| c != '/'));
        let (text, ..) = encoding_rs::UTF_8.decode(bytes);
        ensure!(!text.contains('\0'), "the manifest is not UTF-8; convert it with iconv");
        let lines = text.split(['\n', '\r']).map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let parsed = tagged(line).or_else(|| untagged(line));
            let [algorithm, name, sum] =
                parsed.with_context(|| format!("the manifest has an invalid line: {line:.80}"))?;
            self.0.push(Line {
                dir: Rc::clone(&dir),
                algorithm: algorithm.into(),
                name: key(name),
                sum: sum.to_lowercase(),
            });
        }
        Ok(())
    }

    fn lines(&self, name: &str) -> impl Iterator<Item = &Line> {
        let (path, name) = (name.trim_start_matches("./"), key(name));
        self.0.iter().filter(move |line| line.name == name && path.starts_with(&*line.dir))
    }

    /// Whether it has a checksum of this file.
    pub(crate) fn lists(&self, name: &str) -> bool {
        self.lines(name).next().is_some()
    }

    /// Begins the checksums of a file: all of them if its line `may_follow`.
    pub(crate) fn begin(&self, name: &str, may_follow: bool) -> Sums {
        let is_used = |algorithm: &str| {
            may_follow && !self.lists(name)
                || self.lines(name).any(|line| line.algorithm == algorithm)
        };
        let used = ALGORITHMS.iter().filter(|algorithm| is_used(algorithm.name));
        Sums(used.map(|algorithm| (algorithm.name, (algorithm.begin)())).collect())
    }

    /// Compares the checksums of a whole file with its lines.
    pub(crate) fn compare(&self, name: &str, Sums(sums): Sums) -> Result<()> {
        for (algorithm, sum) in sums {
            let sum = hex(&sum.finalize());
            let why = format!("{name} differs from its {algorithm} in the manifest");
            let is_equal =
                self.lines(name).all(|line| line.algorithm != algorithm || line.sum == sum);
            ensure!(is_equal, Reason::Manifest.error(why));
        }
        Ok(())
    }

    /// Reads and compares a file that it lists. `admit` gets the length of each read.
    pub(crate) fn verify(
        &self,
        name: &str,
        file: &dyn Blob,
        admit: &mut dyn FnMut(u64) -> Result<()>,
    ) -> Result<()> {
        let mut sums = self.begin(name, false);
        let stream = Summed(Stream { file, at: 0, admit }, &mut sums);
        io::copy(&mut BufReader::with_capacity(1 << 20, stream), &mut io::sink())?;
        self.compare(name, sums)
    }
}
