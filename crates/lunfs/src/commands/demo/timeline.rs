//! The failover timeline, built from the JSON logs of the hosts.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::output::out::outln;

const SECONDS_OF_A_DAY: f64 = 86_400.0;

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
    let start = second_of_day(since);
    Ok(text
        .lines()
        .filter_map(|line| serde_json::from_str::<LogLine>(line).ok())
        .filter_map(|line| Some((seconds_between(start, time_of(&line)?), describe(&line)?)))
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

/// Second of the day in `"timestamp":"2026-11-22T16:03:08.123456Z"`.
fn time_of(line: &LogLine) -> Option<f64> {
    let (_, time) = line.timestamp.split_once('T')?;
    let mut parts = time.trim_end_matches('Z').split(':');
    let hours: f64 = parts.next()?.parse().ok()?;
    let minutes: f64 = parts.next()?.parse().ok()?;
    let seconds: f64 = parts.next()?.parse().ok()?;
    Some(hours * 3600.0 + minutes * 60.0 + seconds)
}

fn second_of_day(time: SystemTime) -> f64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs_f64() % SECONDS_OF_A_DAY
}

/// Difference between two times less than 12 hours apart, across midnight if necessary.
fn seconds_between(from: f64, to: f64) -> f64 {
    let difference = (to - from).rem_euclid(SECONDS_OF_A_DAY);
    if difference > SECONDS_OF_A_DAY / 2.0 { difference - SECONDS_OF_A_DAY } else { difference }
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
        assert_eq!(time_of(&line), Some(57_788.5));
    }

    #[test]
    fn known_event_uses_its_template() {
        let line = parsed(serde_json::json!({
            "timestamp": "2026-11-22T16:03:08.500000Z",
            "fields": {"message": "m", "event": "claim", "slot": 3, "name": "alpha"},
        }));
        assert_eq!(describe(&line).expect("a sentence"), "claims slot 3 of alpha");
    }

    #[test]
    fn midnight_does_not_turn_time_back() {
        assert_eq!(seconds_between(86_399.0, 1.0), 2.0);
        assert_eq!(seconds_between(1.0, 86_399.0), -2.0);
    }
}
