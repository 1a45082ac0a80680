//! Detects the start of a recovery in the hosts' logs.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::super::world::Host;

/// A host without an exit record is claimed after 12 s without heartbeats.
const CLAIM_MAX: Duration = Duration::from_secs(20);

/// Positions in the hosts' logs, and processes that request a dead host's locks.
pub struct LogWatch {
    logs: Vec<(PathBuf, u64)>,
    listings: Vec<Child>,
}

impl LogWatch {
    /// Starts watching at the current end of each log.
    pub fn new(hosts: &[&Host]) -> Result<LogWatch> {
        let end = |host: &&Host| Ok((host.log.clone(), std::fs::metadata(&host.log)?.len()));
        let logs = hosts.iter().map(end).collect::<Result<_>>()?;
        Ok(LogWatch { logs, listings: Vec::new() })
    }

    /// Lists the whole tree on each host, which needs the dead host's locks.
    pub fn request_locks(&mut self, hosts: &[&Host]) -> Result<()> {
        for host in hosts {
            let list = Command::new("ls")
                .arg("-lR")
                .arg(&host.point)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .context("cannot start ls")?;
            self.listings.push(list);
        }
        Ok(())
    }

    /// Waits for the first claim and returns the index of the claiming host.
    pub fn first_claim(&mut self) -> Result<Option<usize>> {
        let began = Instant::now();
        while began.elapsed() < CLAIM_MAX {
            for (index, (log, from)) in self.logs.iter().enumerate() {
                if read_from(log, *from)?.contains("\"event\":\"claim\"") {
                    return Ok(Some(index));
                }
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(None)
    }

    /// Whether the host has completed a recovery since the watch started.
    pub fn has_recovered(&self, host: &Host) -> Result<bool> {
        let from = self.logs.iter().find(|(log, _)| *log == host.log).map_or(0, |(_, from)| *from);
        Ok(read_from(&host.log, from)?.contains("\"event\":\"recovered\""))
    }
}

impl Drop for LogWatch {
    fn drop(&mut self) {
        for child in &mut self.listings {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn read_from(log: &Path, from: u64) -> Result<String> {
    let mut file = File::open(log).with_context(|| log.display().to_string())?;
    file.seek(SeekFrom::Start(from))?;
    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}
