//! Streams the ranges of a disk from the daemon's paged replies, in constant memory.
//!
//! Truncated JSON output lacks its last line and is invalid, so it cannot pass for a complete list.

use std::path::Path;

use anyhow::{Result, bail};
use lunfs_api::reply::{Page, Run};
use serde::Serialize;
use serde_json::json;

use crate::output::out::outln;

/// The output format of a list of runs.
pub struct RunList<'l, R> {
    /// Prints the table header.
    pub head: fn(),
    /// Key of the list in JSON; `None` for text output.
    pub json: Option<&'static str>,
    /// Prints a table row.
    pub line: &'l dyn Fn(&R),
}

impl<R: Run + Default + Serialize> RunList<'_, R> {
    /// Prints all runs. `fetch` fetches the page that starts at an offset.
    pub fn print_all(&self, disk: &Path, fetch: impl Fn(u64) -> Result<Page<R>>) -> Result<()> {
        let mut page = fetch(0)?;
        let snapshots = page.snapshots.clone();
        match self.json {
            Some(list) => {
                outln!("{{\"size\":{},\"snapshots\":{},\"{list}\":[", page.size, json!(snapshots));
            }
            None => (self.head)(),
        }
        let (mut last, mut is_first): (Option<R>, bool) = (None, true);
        loop {
            for run in page.runs {
                let Some(before) = last.take() else {
                    last = Some(run);
                    continue;
                };
                last = before.joined(&run).or_else(|| {
                    self.print(&before, std::mem::take(&mut is_first));
                    Some(run)
                });
            }
            let Some(next) = page.next else { break };
            page = fetch(next)?;
            if page.snapshots != snapshots {
                bail!(
                    "{}: a snapshot was replaced during the listing; discard the output and try \
                     again",
                    disk.display()
                );
            }
        }
        if let Some(run) = &last {
            self.print(run, is_first);
        }
        if self.json.is_some() {
            outln!("]}}");
        }
        Ok(())
    }

    fn print(&self, run: &R, is_first: bool) {
        match self.json {
            Some(_) => outln!("{}{}", if is_first { "" } else { "," }, json!(run)),
            None => (self.line)(run),
        }
    }
}
