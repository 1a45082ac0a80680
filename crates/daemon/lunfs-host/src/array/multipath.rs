//! Checks the settings of a multipath map: who manages its keys, and whether it queues I/O.
//!
//! With `reservation_key`, multipathd registers a path when it returns. It does not wait for queued
//! writes or look at the slot, so it could readmit a fenced machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_sys::timeout::with_timeout;

const CONFIG: &str = "/etc/multipath.conf";
const CONFIG_DIR: &str = "/etc/multipath/conf.d";
const DAEMON: [&str; 2] = ["/usr/sbin/multipathd", "/sbin/multipathd"];
const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the settings of this map are unsafe, with the remedy.
pub fn objection(name: &str, wwid: &str) -> Option<String> {
    let more = fs::read_dir(CONFIG_DIR).into_iter().flatten().flatten().map(|entry| entry.path());
    let more = more.filter(|file| file.extension().is_some_and(|suffix| suffix == "conf"));
    let sets_key =
        |file: &PathBuf| fs::read_to_string(file).is_ok_and(|text| has_key(&text, [name, wwid]));
    let place = match more.chain([CONFIG.into()]).find(sets_key) {
        Some(file) => file.display().to_string(),
        None => daemon_has_key(name).then(|| "the running multipathd".to_owned())?,
    };
    Some(format!(
        "`reservation_key` is set for the map {name} in {place}, so multipathd could register a \
         fenced machine again; lunfs manages the keys itself. Set it only in the `multipath` \
         sections of other maps, and run `multipathd reconfigure`"
    ))
}

/// Whether a configuration sets a key in `defaults`, or in a section with one of these names.
fn has_key(config: &str, names: [&str; 2]) -> bool {
    let mut sections: Vec<&str> = Vec::new();
    let (mut is_ours, mut is_set) = (false, false);
    for line in config.lines() {
        let line = line.split(['#', '!']).next().unwrap_or_default();
        let mut words = line.split([' ', '\t', '"', '{']).filter(|word| !word.is_empty());
        match (words.next(), sections.last().copied()) {
            (Some(section), _) if line.contains('{') => {
                sections.push(section);
                (is_ours, is_set) = (section == "defaults", false);
            }
            (Some("}"), _) => drop(sections.pop()),
            (Some("reservation_key"), Some("defaults" | "multipath")) => is_set = true,
            (Some("wwid" | "alias"), Some("multipath")) => {
                is_ours |= words.next().is_some_and(|value| names.contains(&value));
            }
            _ => {}
        }
        if is_ours && is_set {
            return true;
        }
    }
    false
}

/// The daemon may still use settings that the files no longer have.
fn daemon_has_key(name: &str) -> bool {
    ask_daemon(&["getprkey", "map", name]).is_some_and(|answer| answer.starts_with("0x"))
}

/// For how long the map queues I/O, and the remedy. `None`: for ever, or multipathd does not say.
pub fn queueing_limit(name: &str) -> Option<(String, &'static str)> {
    let limit = limit_in(&ask_daemon(&["show", "maps", "raw", "format", "%n %Q"])?, name)?;
    let remedy = "Set `no_path_retry queue` for the map in /etc/multipath.conf, and run \
                  `multipathd reconfigure`";
    Some((format!("the multipath map {name} {limit}"), remedy))
}

/// Finds a map among lines of name and queueing.
fn limit_in(maps: &str, name: &str) -> Option<String> {
    let queueing = maps.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    match queueing.split_whitespace().collect::<Vec<_>>()[..] {
        ["off" | "-"] => Some("does not queue I/O".into()),
        [checks, "chk"] => Some(format!("queues I/O for only {checks} path checks")),
        [seconds, "sec"] => Some(format!("queues I/O for only {seconds} s more")),
        _ => None,
    }
}

fn ask_daemon(arguments: &[&str]) -> Option<String> {
    let mut query = Command::new(DAEMON.into_iter().find(|path| Path::new(path).exists())?);
    query.args(arguments).stdin(Stdio::null());
    let _wait = lunfs_sys::waits::begin("multipathd to answer");
    let answer = with_timeout(DAEMON_TIMEOUT, move || query.output().ok())?;
    Some(String::from_utf8_lossy(&answer.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_in_the_defaults_or_for_this_map_counts() {
        let map = |lines: &str| format!("multipaths {{\n multipath {{\n{lines}\n }}\n}}\n");
        let other = map("wwid 3601\nreservation_key 0x1\n}\nmultipath {\nwwid 3600");
        for (config, is_set) in [
            ("defaults {\n reservation_key file\n}\n".to_owned(), true),
            ("defaults{\n\treservation_key \"0x1\"\n}\n".to_owned(), true),
            ("defaults {\n # reservation_key 0x1\n}\n".to_owned(), false),
            (map("reservation_key 0x1\nwwid \"3600\""), true),
            (map("alias ds1\nreservation_key 0x1"), true),
            (map("wwid 3600"), false),
            (format!("defaults {{\n}}\n{other}"), false),
        ] {
            assert_eq!(has_key(&config, ["ds1", "3600"]), is_set, "{config}");
        }
    }

    #[test]
    fn only_a_map_that_queues_for_ever_has_no_limit() {
        let maps = "ds10 off\nds1 on\nds2 3 chk\nds3 -\nds4 12 sec\n";
        let limit = |name| limit_in(maps, name).unwrap_or_default();
        assert_eq!([limit("ds1"), limit("absent")], ["", ""]);
        assert_eq!([limit("ds10"), limit("ds3")], ["does not queue I/O"; 2]);
        assert!(limit("ds2").contains("3 path checks") && limit("ds4").contains("12 s"));
    }
}
