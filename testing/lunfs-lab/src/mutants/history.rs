//! Append-only files of results, so that an interrupted or repeated run resumes.

use std::fs::{self, File};
use std::io::Write as _;

use anyhow::Result;
use serde_json::Value;

use super::work_dir;

/// A file with one JSON value per line.
pub struct History(File);

impl History {
    /// Opens or creates the file and returns its entries, skipping torn lines.
    pub fn open(name: &str) -> Result<(History, Vec<Value>)> {
        let path = work_dir().join(name);
        let file = File::options().create(true).append(true).open(&path)?;
        let text = fs::read_to_string(path)?;
        let entries = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        Ok((History(file), entries))
    }

    /// Appends in a single write, so that threads can share the file.
    pub fn append(&self, entry: &Value) -> Result<()> {
        Ok((&self.0).write_all(format!("{entry}\n").as_bytes())?)
    }
}
