//! Streams the ranges of a disk from the daemon's paged replies, in constant memory.
//!
//! Truncated JSON output lacks its last line and is invalid, so it cannot pass for a complete list.

use std::path::Path;

use anyhow::Result;
use lunfs_api::record;
use lunfs_api::record::Record;
use lunfs_api::reply::{Page, Run};
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, outln};
use serde::Serialize;

record! {
    /// The disk that a list of runs describes.
    pub struct Origin {
        /// Size of the disk.
        #[unit(bytes)]
        pub size: u64,
        /// The snapshots that were read.
        #[each("the `id` of a snapshot")]
        pub snapshots: Vec<String>,
    }
}

/// The output format of a list of runs.
pub struct RunList<'l, R, O> {
    /// Prints the table header.
    pub head: fn(),
    /// Print JSON instead of a table.
    pub json: bool,
    /// The JSON output without any runs. Its last field is their list.
    pub output: fn(Origin) -> O,
    /// Prints a table row.
    pub line: &'l dyn Fn(&R),
}

impl<R: Run + Default + Serialize, O: Record> RunList<'_, R, O> {
    /// Prints all runs. `fetch` fetches the page that starts at an offset.
    pub fn print_all(&self, disk: &Path, fetch: impl Fn(u64) -> Result<Page<R>>) -> Result<()> {
        let mut page = fetch(0)?;
        let snapshots = page.snapshots.clone();
        match self.json {
            true => {
                let origin = Origin { size: page.size, snapshots: snapshots.clone() };
                outln!("{}", opening(&(self.output)(origin)));
            }
            false => (self.head)(),
        }
        let mut last: Option<R> = None;
        let mut is_first = true;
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
                refuse!(
                    Failed,
                    "{}: a snapshot was replaced during the listing; discard the output and try \
                     again",
                    disk.display()
                );
            }
        }
        if let Some(run) = &last {
            self.print(run, is_first);
        }
        if self.json {
            outln!("]}}");
        }
        Ok(())
    }

    fn print(&self, run: &R, is_first: bool) {
        match self.json {
            true => outln!("{}{}", if is_first { "" } else { "," }, out::to_value(run)),
            false => (self.line)(run),
        }
    }
}

/// The text of a record in the order of its fields, with the last one, a list, left open.
fn opening<O: Record>(output: &O) -> String {
    let object = output.to_object();
    let field = |name: &str| object.get(name).map(|value| format!("\"{name}\":{value}"));
    let fields: Vec<String> = O::keys().iter().filter_map(|key| field(&key.path)).collect();
    format!("{{{}", fields.join(",").strip_suffix(']').expect("the last field is a list"))
}
