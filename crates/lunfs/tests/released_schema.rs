//! Today's commands offer all that `released_0.7.0.txt` lists. They are compared through `lunfs
//! schema`, which `scripts/schema.rs` in turn compares with the real output of every command.

use std::process::Command;

use serde_json::Value;

const RELEASED: &str = include_str!("released_0.7.0.txt");

/// Other names of commands in 0.7.0.
const ALIASES: &[(&str, &str)] = &[
    ("umount", "unmount"),
    ("disk ls", "disk list"),
    ("disk rm", "disk delete"),
    ("snapshot ls", "snapshot list"),
    ("snapshot rm", "snapshot delete"),
    ("hooks ls", "hooks list"),
    ("disk cp", "disk copy"),
    ("disk mv", "disk move"),
    ("ha rm", "ha remove"),
    ("ha ls", "ha status"),
    ("ha list", "ha status"),
    ("backup ls", "backup list"),
    ("job ls", "job list"),
    ("export ls", "export list"),
    ("ha rule ls", "ha rule list"),
    ("ha rule rm", "ha rule remove"),
    ("pool ls", "pool list"),
    ("expect ls", "expect list"),
    ("expect rm", "expect remove"),
    ("vm ls", "vm list"),
    ("vm rm", "vm delete"),
    ("vm snapshot ls", "vm snapshot list"),
    ("vm snapshot rm", "vm snapshot delete"),
];

fn output(command: &str, option: &str) -> String {
    let mut lunfs = Command::new(env!("CARGO_BIN_EXE_lunfs"));
    let output = lunfs.args(command.split(' ')).arg(option).output().expect("lunfs starts");
    assert!(output.status.success(), "{command} {option}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Each command with each line of its section.
fn released() -> impl Iterator<Item = (&'static str, &'static str)> {
    RELEASED.split("\n[").skip(1).flat_map(|section| {
        let (commands, lines) = section.split_once("]\n").expect("a heading");
        commands.split(", ").flat_map(move |command| lines.lines().map(move |line| (command, line)))
    })
}

fn find<'a>(list: &'a Value, field: &str, value: &Value) -> Option<&'a Value> {
    list.as_array().expect("a list").iter().find(|entry| entry[field] == *value)
}

/// A key keeps its type and unit, and is not absent or null where a script could rely on it.
fn is_kept(line: &str, keys: &Value) -> bool {
    let mut words = line.split(' ');
    let (key, kind, unit) = (words.next().expect(line), words.next().expect(line), words.next());
    find(keys, "key", &key.trim_end_matches('?').into()).is_some_and(|today| {
        today["type"] == kind.trim_end_matches('?')
            && today["unit"].as_str() == unit
            && (key.ends_with('?') || today["optional"] == false)
            && (kind.ends_with('?') || today["nullable"] == false)
    })
}

#[test]
fn released_keys_and_exit_codes_are_kept() {
    let schema: Value = serde_json::from_str(&output("schema", "--json")).unwrap();
    let is_broken = |&(command, line): &(&str, &str)| {
        let today = find(&schema["commands"], "command", &command.into()).expect(command);
        match line.split_once(' ').expect(line) {
            ("options", _) => false,
            ("exit", codes) => codes.split(' ').any(|code| {
                find(&today["exit_codes"], "code", &code.parse::<u8>().unwrap().into()).is_none()
            }),
            _ => !is_kept(line, &today["keys"]),
        }
    };
    assert!(released().count() > 1000, "the list was not read");
    let broken: Vec<_> = released().filter(is_broken).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Whether a command takes an option, even one that its help no longer shows. It does not run.
fn has_option(command: &str, option: &str) -> bool {
    let mut lunfs = Command::new(env!("CARGO_BIN_EXE_lunfs"));
    let output =
        lunfs.args(command.split(' ').filter(|it| *it != option)).args([option, "--help"]).output();
    let output = output.expect("lunfs starts");
    output.status.success() || lunfs_harness::stderr_of(&output).contains("a value is required")
}

/// The names at the start of a line such as `  -r, --repo <URL>`. Explanations have more indent.
fn options_defined_by(line: &str) -> impl Iterator<Item = &str> {
    let is_definition = line.starts_with("  -") || line.starts_with("      --");
    let words = line.split([' ', ',']).filter(|word| !word.is_empty());
    words.take_while(move |word| is_definition && word.starts_with('-'))
}

#[test]
fn released_options_exist() {
    assert!(!has_option("disk share", "--of"));
    for line in RELEASED.lines().filter_map(|line| line.strip_prefix("options ")) {
        let (command, options) = line.split_once(": ").expect(line);
        let help = output(command, "--help");
        let shown = Vec::from_iter(help.lines().flat_map(options_defined_by));
        for option in options.split(' ').filter(|option| !shown.contains(option)) {
            assert!(has_option(command, option), "{command} {option}");
        }
    }
}

#[test]
fn released_aliases_name_their_commands() {
    for (alias, command) in ALIASES {
        assert_eq!(output(alias, "--help"), output(command, "--help"), "{alias}");
    }
}
