//! Statistics of a torture run: injected faults and events from the hosts' logs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::super::ledger::Verified;
use super::fault::Fault;

/// Events of the hosts' logs that are counted.
const EVENTS: &[&str] = &[
    "claim",
    "recovered",
    "last_word",
    "suspended",
    "resumed",
    "stop",
    "claim_handed_back",
    "claim_kept",
];

/// Events that no kill may cause.
const DAMAGE: &[&str] = &["panic", "slot_damaged"];

/// Counters of a run.
#[derive(Default)]
pub struct Stats {
    /// Successful rounds.
    pub rounds: u64,
    /// Hosts killed by the test, with or without their parent.
    pub kills: u64,
    /// Hosts killed while recovering another host.
    pub killed_recovering: u64,
    /// Stopped hosts that were taken over.
    pub replaced: u64,
    /// Stopped hosts that resumed.
    pub resumed: u64,
    /// Durable data verified.
    pub verified: Verified,
    faults: BTreeMap<Fault, u64>,
    events: BTreeMap<&'static str, u64>,
    images: u64,
}

impl Stats {
    /// Counts an injected fault.
    pub fn count_fault(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }

    /// Slots that were recovered.
    pub fn takeovers(&self) -> u64 {
        self.events.get("recovered").copied().unwrap_or_default()
    }

    /// Blocks that replays wrote.
    pub fn images(&self) -> u64 {
        self.images
    }

    /// Counts the events in a round's logs and removes the logs. Fails on damage or a panic.
    pub fn read_logs(&mut self, logs: &Path) -> Result<()> {
        for entry in fs::read_dir(logs)? {
            let path = entry?.path();
            let shown = path.display();
            match path.extension().and_then(|e| e.to_str()) {
                Some("jsonl") => {
                    let text = fs::read_to_string(&path)?;
                    text.lines()
                        .try_for_each(|line| self.read_line(line))
                        .context(shown.to_string())?;
                }
                Some("stderr") => {
                    let text = fs::read_to_string(&path)?;
                    if text.contains("panicked") {
                        bail!("{shown}: a panic");
                    }
                    // Keep a writer's stderr with its ledger.
                    if path.with_extension("ledger").exists() {
                        continue;
                    }
                }
                _ => continue,
            }
            fs::remove_file(&path)?;
        }
        Ok(())
    }

    fn read_line(&mut self, line: &str) -> Result<()> {
        // The last line of a killed host may be cut off.
        let Ok(line) = serde_json::from_str::<Value>(line) else { return Ok(()) };
        let event = line["fields"]["event"].as_str().unwrap_or_default();
        if DAMAGE.contains(&event) || line["fields"]["kind"] == "Corrupt" {
            bail!("must not be logged: {line}");
        }
        if let Some(event) = EVENTS.iter().find(|counted| **counted == event) {
            *self.events.entry(event).or_default() += 1;
        }
        if event == "recovered" {
            self.images += line["fields"]["applied"].as_u64().unwrap_or_default();
        }
        Ok(())
    }

    /// Prints all counters.
    pub fn print(&self) {
        println!("faults:");
        for (fault, count) in &self.faults {
            println!("{count:>8}  {fault:?}");
        }
        println!("results:");
        for (event, count) in &self.events {
            println!("{count:>8}  {event}");
        }
        for (what, count) in [
            ("images replayed", self.images),
            ("hosts killed", self.kills),
            ("hosts killed while they recovered another one", self.killed_recovering),
            ("stopped hosts replaced", self.replaced),
            ("stopped hosts that resumed", self.resumed),
            ("files verified", self.verified.files),
            ("MiB verified", self.verified.bytes >> 20),
        ] {
            println!("{count:>8}  {what}");
        }
    }

    /// The main counters as JSON.
    pub fn json(&self, findings: u64) -> Value {
        json!({
            "rounds": self.rounds,
            "kills": self.kills,
            "killed_recovering": self.killed_recovering,
            "takeovers": self.takeovers(),
            "images": self.images,
            "files": self.verified.files,
            "findings": findings,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_takeover_is_counted_with_its_images() {
        let mut stats = Stats::default();
        let line = r#"{"fields":{"event":"recovered","applied":12}}"#;
        stats.read_line(line).expect("good");
        stats.read_line("{\"fields\":{\"ev").expect("cut off by a kill");
        assert_eq!((stats.takeovers(), stats.images()), (1, 12));
    }

    #[test]
    fn damage_and_panics_are_findings() {
        let mut stats = Stats::default();
        let corrupt = r#"{"fields":{"event":"operation_failed","kind":"Corrupt"}}"#;
        assert!(stats.read_line(corrupt).is_err());
        assert!(stats.read_line(r#"{"fields":{"event":"panic"}}"#).is_err());
        assert!(stats.read_line(r#"{"fields":{"event":"slot_damaged","slot":0}}"#).is_err());
    }
}
