//! A snapshot of the workspace, and the fingerprints that decide whether a cached result is valid.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;
use xtask::{root, tidy};

use super::hash;

/// Starts the annotation of a mutation that cannot make a difference.
pub const MARKER: &str = "// Equivalent mutation";
pub const RULES: &str = "crates/shared/lunfs-rules/src/";
pub const CORE: &str = "crates/daemon/lunfs-core/src/";
pub const TESTS: &str = "crates/daemon/lunfs-core/tests/";

/// All files, read once so that an edit during a run cannot affect it.
pub struct Sources {
    pub files: BTreeMap<String, Vec<u8>>,
    fingerprints: BTreeMap<String, u64>,
}

impl Sources {
    pub fn read() -> Result<Sources> {
        let (mut files, mut fingerprints) = (BTreeMap::new(), BTreeMap::new());
        for path in tidy::tracked()? {
            let bytes = fs::read(root().join(&path))?;
            fingerprints.insert(path.clone(), fingerprint(&String::from_utf8_lossy(&bytes)));
            files.insert(path, bytes);
        }
        Ok(Sources { files, fingerprints })
    }

    /// Path and text of each source file of the rules, then of the core.
    pub fn code(&self) -> impl Iterator<Item = (&str, &str)> {
        [RULES, CORE]
            .into_iter()
            .flat_map(|source| self.files.iter().filter(move |(path, _)| path.starts_with(source)))
            .filter(|(path, _)| path.ends_with(".rs"))
            .filter_map(|(path, bytes)| Some((path.as_str(), str::from_utf8(bytes).ok()?)))
    }

    /// Fingerprint of the files whose paths start with one of the prefixes.
    pub fn fingerprint(&self, prefixes: &[&str]) -> u64 {
        let matches = |path: &str| prefixes.iter().any(|prefix| path.starts_with(prefix));
        hash(self.fingerprints.iter().filter(|(path, _)| matches(path)).collect::<Vec<_>>())
    }
}

/// Ignores comment lines and annotations.
fn fingerprint(text: &str) -> u64 {
    let lines = text.lines().filter_map(|line| line.split(MARKER).next()).map(str::trim);
    hash(lines.filter(|line| !line.is_empty() && !line.starts_with("//")).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_depends_on_code_only() {
        let annotated = "// Why.\nf(); // Equivalent mutation (delete): a hint.\n";
        assert_eq!(fingerprint(annotated), fingerprint("f();\n"));
        assert_ne!(fingerprint("g();\n"), fingerprint("f();\n"));
    }
}
