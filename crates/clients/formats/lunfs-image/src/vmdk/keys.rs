//! The keys of a descriptor. Each is understood, known to be harmless, or kept as unknown.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};

use super::{Descriptor, NO_PARENT};

const ENCRYPTED: &str = "it is encrypted. Decrypt it with VMware, and import that";

/// What other programs note about a disk, and the files in which they track its changes.
const HARMLESS: &str = "changetrackpath ddb.adaptertype ddb.comment ddb.deletable ddb.digestfile \
    ddb.digesttype ddb.grain ddb.thinprovisioned ddb.toolsinstalltype ddb.toolsversion \
    ddb.virtualhwversion";
const HARMLESS_PREFIXES: [&str; 4] = ["ddb.geometry.", "ddb.uuid.", "ddb.fcd.", "ddb.spbm"];
/// Two values of one of these would leave the contents of the disk to a guess.
const DECISIVE: [&str; 4] = ["cid", "parentcid", "parentfilenamehint", "ddb.logicalsectorsize"];

/// Applies the keys of one descriptor.
#[derive(Default)]
pub struct Keys {
    decisive: BTreeMap<String, Vec<u8>>,
    /// VirtualBox names a parent only by its UUID.
    has_parent_uuid: bool,
}

impl Keys {
    pub fn apply(&mut self, found: &mut Descriptor, key: &[u8], value: &[u8]) -> Result<()> {
        let key = String::from_utf8_lossy(key).to_ascii_lowercase();
        let word = String::from_utf8_lossy(value).into_owned();
        if DECISIVE.contains(&&*key) {
            let earlier = self.decisive.insert(key.clone(), value.into());
            ensure!(earlier.is_none_or(|earlier| earlier == value), "{key} has two values");
        }
        match &*key {
            "cid" => found.cid = hex(&word)?,
            "parentcid" => found.parent_cid = hex(&word)?,
            "createtype" => found.kind = word,
            "encoding" => found.encoding = word,
            "parentfilenamehint" => found.parent = (!value.is_empty()).then(|| value.to_vec()),
            "ddb.longcontentid" => found.long_cid = word,
            "ddb.logicalsectorsize" => found.logical_sector = Some(sector(&word)?),
            "ddb.physicalsectorsize" => found.physical_sector = Some(sector(&word)?),
            "ddb.uuid" => found.uuid = uuid(&word),
            "ddb.uuid.parent" => self.has_parent_uuid = word.contains(|c| !"0-".contains(c)),
            // The keys of Workstation and vSphere, respectively.
            _ if key.starts_with("encrypt") => bail!(ENCRYPTED),
            "ddb.iofilters" if word.to_ascii_lowercase().contains("crypt") => bail!(ENCRYPTED),
            "version" if matches!(&*word, "1" | "2" | "3") => {}
            "isnativesnapshot" if word == "no" => {}
            _ if word.is_empty() || is_harmless(&key) => {}
            _ => found.unknown.push(format!("{key}={word}")),
        }
        Ok(())
    }

    /// Fails for a delta without the name of its parent.
    pub fn finish(self, found: &Descriptor) -> Result<()> {
        let is_overlay = self.has_parent_uuid || found.parent_cid != NO_PARENT;
        ensure!(
            found.has_parent() || !is_overlay,
            "it is a snapshot overlay but does not name its parent"
        );
        Ok(())
    }
}

fn is_harmless(key: &str) -> bool {
    HARMLESS.split_whitespace().any(|harmless| harmless == key)
        || HARMLESS_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn hex(word: &str) -> Result<String> {
    // Xen Orchestra writes up to ten decimal digits.
    let number =
        u64::from_str_radix(word, 16).with_context(|| format!("{word} is not a number"))? as u32;
    Ok(format!("{number:08x}"))
}

fn sector(word: &str) -> Result<u32> {
    let size = word.parse().ok().filter(|size| [512, 4096].contains(size));
    size.with_context(|| format!("it has the unknown sector size {word:.20}"))
}

fn uuid(word: &str) -> Option<String> {
    let digits = word.replace([' ', '-'], "").to_ascii_lowercase();
    (digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(digits)
}
