//! Streams the ranges of a disk from the daemon's paged replies, in constant memory.
//!
//! Truncated JSON output lacks its last line and is invalid, so it cannot pass for a complete list.

use std::path::Path;

use anyhow::{Result, bail};
use serde_json::Value;

use crate::output::out::outln;

/// The output format of a list of runs.
pub struct RunPrinter {
    /// Key of a run's offset in the disk.
    pub start: &'static str,
    /// Key of a run's offset on the volume.
    pub physical: &'static str,
    /// Prints the table header.
    pub head: fn(),
    /// Key of the list in JSON; `None` for text output.
    pub json: Option<&'static str>,
    /// Prints a table row.
    pub line: fn(&Value),
}

impl RunPrinter {
    /// Prints all runs. `fetch` fetches the page that starts at an offset.
    pub fn print_all(&self, disk: &Path, fetch: impl Fn(u64) -> Result<Value>) -> Result<()> {
        let mut reply = fetch(0)?;
        let snapshots = reply["snapshots"].clone();
        match self.json {
            Some(list) => {
                outln!("{{\"size\":{},\"snapshots\":{snapshots},\"{list}\":[", reply["size"]);
            }
            None => (self.head)(),
        }
        let (mut last, mut is_first): (Option<Value>, bool) = (None, true);
        loop {
            for run in reply["runs"].as_array().into_iter().flatten() {
                let Some(before) = last.take() else {
                    last = Some(run.clone());
                    continue;
                };
                last = self.joined(&before, run).or_else(|| {
                    self.print(&before, std::mem::take(&mut is_first));
                    Some(run.clone())
                });
            }
            let Some(next) = reply["next"].as_u64() else { break };
            reply = fetch(next)?;
            if reply["snapshots"] != snapshots {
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

    fn print(&self, run: &Value, is_first: bool) {
        match self.json {
            Some(_) => outln!("{}{run}", if is_first { "" } else { "," }),
            None => (self.line)(run),
        }
    }

    /// Merges two runs if they are contiguous and have the same attributes.
    fn joined(&self, first: &Value, second: &Value) -> Option<Value> {
        let len = first["length"].as_u64()?;
        let mut whole = second.clone();
        for key in [self.start, self.physical] {
            if let Some(at) = second[key].as_u64() {
                whole[key] = at.checked_sub(len)?.into();
            }
        }
        whole["length"] = len.into();
        let is_one = whole == *first;
        whole["length"] = len.checked_add(second["length"].as_u64()?)?.into();
        is_one.then_some(whole)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn contiguous_equal_runs_are_merged() {
        let shown = RunPrinter {
            start: "start",
            physical: "offset",
            head: || {},
            json: None,
            line: |_| {},
        };
        let run = |start: u64, length: u64, offset: Option<u64>| {
            let mut run = json!({ "start": start, "length": length, "data": offset.is_some() });
            if let Some(offset) = offset {
                run["offset"] = offset.into();
            }
            run
        };
        let joined = |one: &Value, two: &Value| shown.joined(one, two);
        assert_eq!(joined(&run(0, 5, None), &run(5, 7, None)), Some(run(0, 12, None)));
        assert_eq!(joined(&run(0, 5, Some(9)), &run(5, 7, Some(14))), Some(run(0, 12, Some(9))));
        assert_eq!(joined(&run(0, 5, Some(9)), &run(5, 7, Some(15))), None, "elsewhere");
        assert_eq!(joined(&run(0, 5, None), &run(6, 7, None)), None, "a gap");
        assert_eq!(joined(&run(0, 5, None), &run(5, 7, Some(2))), None, "another kind");
    }
}
