//! The failover timeline, built from the JSON logs of the hosts.

use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};
use jiff::Timestamp;
use lunfs_client::terminal::out::outln;
use serde::Deserialize;
use serde_json::{Map, Value};

/// A line of a host's log.
#[derive(Deserialize)]
struct LogLine {
    timestamp: String,
    fields: Fields,
}

#[derive(Deserialize)]
struct Fields {
    event: Option<String>,
    message: Option<String>,
    /// They differ from event to event.
    #[serde(flatten)]
    details: Map<String, Value>,
}

/// One line of the timeline.
pub struct Event {
    /// Seconds since the kill.
    at: f64,
    host: String,
    description: String,
}

impl Event {
    /// An event `at` seconds after the kill.
    pub fn new(at: f64, host: &str, description: String) -> Event {
        Event { at, host: host.into(), description }
    }
}

/// Reads the events that a host logged after `since`.
pub fn read(log: &Path, since: SystemTime) -> Result<Vec<Event>> {
    let text = std::fs::read_to_string(log)
        .with_context(|| format!("cannot read the log {}", log.display()))?;
    let host = log.file_stem().unwrap_or_default().to_string_lossy();
    let start = Timestamp::try_from(since)?;
    Ok(text
        .lines()
        .filter_map(|line| serde_json::from_str::<LogLine>(line).ok())
        .filter_map(|line| Some((seconds_after(start, &line)?, describe(&line)?)))
        .filter(|(at, _)| *at >= 0.0)
        .map(|(at, description)| Event::new(at, &host, description))
        .collect())
}

/// Prints events in the order in which they happened.
pub fn print(mut events: Vec<Event>) {
    events.sort_by(|a, b| a.at.total_cmp(&b.at));
    for Event { at, host, description } in events {
        outln!("     +{at:.3} s  {host:5}  {description}");
    }
}

/// Formats a log line for the timeline.
fn describe(line: &LogLine) -> Option<String> {
    let fields = &line.fields.details;
    match line.fields.event.as_deref().unwrap_or_default() {
        "claim" => Some(substitute("claims slot {slot} of {name}", fields)),
        "fenced" => Some(substitute("fence: no write of slot {slot} can land any more", fields)),
        "recovered" => Some(substitute(
            "replay of {records} records: {applied} images applied, {in_place} already \
             checkpointed; slot {slot} is free",
            fields,
        )),
        _ => line.fields.message.as_ref().map(|message| with_fields(message, fields)),
    }
}

/// Substitutes field values into a template.
fn substitute(template: &str, fields: &Map<String, Value>) -> String {
    fields.iter().fold(template.to_owned(), |text, (name, value)| {
        text.replace(&format!("{{{name}}}"), &plain(value))
    })
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// The logged message, followed by its fields.
fn with_fields(message: &str, fields: &Map<String, Value>) -> String {
    let rest: Vec<String> =
        fields.iter().map(|(name, value)| format!("{name} {}", plain(value))).collect();
    if rest.is_empty() { message.into() } else { format!("{message} ({})", rest.join(", ")) }
}

fn seconds_after(start: Timestamp, line: &LogLine) -> Option<f64> {
    Some(start.duration_until(line.timestamp.parse().ok()?).as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: Value) -> LogLine {
        serde_json::from_value(line).unwrap()
    }

    #[test]
    fn unknown_event_is_shown_with_its_fields() {
        let line = parsed(serde_json::json!({
            "timestamp": "2026-11-22T16:03:08.500000Z",
            "fields": {"message": "replayed", "event": "new", "images": 12, "slot": "0"},
        }));
        assert_eq!(describe(&line).expect("a message"), "replayed (images 12, slot 0)");
        assert_eq!(seconds_after("2026-11-21T23:59:59Z".parse().unwrap(), &line), Some(57_789.5));
    }

    #[test]
    fn known_event_uses_its_template() {
        let line = parsed(serde_json::json!({
            "timestamp": "2026-11-22T16:03:08.500000Z",
            "fields": {"message": "m", "event": "claim", "slot": 3, "name": "alpha"},
        }));
        assert_eq!(describe(&line).expect("a sentence"), "claims slot 3 of alpha");
    }
}
