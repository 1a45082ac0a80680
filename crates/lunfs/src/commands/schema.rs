//! `lunfs schema`: describes the JSON keys and exit codes of each command.
//!
//! Keys come from the records that a command prints. `schema.txt`, whose header explains its
//! format, names these records, and has the exit codes. The tests here compare it with the command
//! line, and `tests/scripts/schema.rs` with the real output of each command.

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, CommandFactory as _};
use lunfs_api::record::Record as _;
use lunfs_api::schema::Key;
use lunfs_api::{record, reply};
use lunfs_cli::backup::output as backup;
use lunfs_cli::vm_output;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::terminal::out::{self, outln};

use crate::commands::{
    Arguments, attach, check, demo, df, diff, disk, expect, export, exports, fence, format, ha,
    hooks, hosts, import, info, inspect, job, locks, metrics, mount, pool, probe, restart, schema,
    scrub, setup, snapshot, status, transfer, ui, unexport, unmount, vm,
};
use crate::source::sharing;

/// The description.
const TEXT: &str = include_str!("schema.txt");
/// The section whose exit codes apply unless a command has its own.
const DEFAULTS: &str = "@defaults";

macro_rules! by_name {
    ($($record:ty,)*) => { &[$((stringify!($record), <$record>::keys),)*] };
}

/// The records that `schema.txt` may name.
const RECORDS: &[(&str, fn() -> Vec<Key>)] = by_name![
    vm_output::AddedVm,
    backup::Archived,
    vm_output::ClonedVm,
    vm_output::DeletedVm,
    vm_output::RenamedVm,
    vm_output::RestoredVm,
    vm_output::RolledBack,
    vm_output::VmSnapshot,
    vm_output::VmSnapshots,
    backup::Created,
    backup::Excluded,
    vm_output::Claimed,
    vm_output::FailedOver,
    backup::Initialised,
    backup::Listing,
    backup::Mended,
    backup::Pruned,
    vm_output::Replicated,
    backup::Restored,
    backup::Verified,
    backup::Watched,
    check::Output,
    demo::Output,
    df::Output,
    diff::Output,
    disk::Disks,
    disk::Resized,
    disk::marks::Shared,
    disk::marks::Marked,
    disk::map::Output,
    disk::replica::Output,
    expect::Output,
    export::Started,
    export::configured::Output,
    exports::Output,
    fence::Output,
    format::NewVolume,
    ha::moves::Output,
    ha::rules::Output,
    lunfs_api::ha::Summary,
    lunfs_api::ha::Workload,
    hooks::Output,
    hosts::Listing,
    info::Description,
    inspect::Output,
    job::Listing,
    locks::Output,
    metrics::Output,
    mount::Output,
    pool::Location,
    pool::list::Output,
    pool::moves::Output,
    probe::Output,
    reply::DeletedDisk,
    reply::Disk,
    reply::Grown,
    reply::Job,
    reply::Properties,
    reply::Serial,
    reply::Upgraded,
    restart::Output,
    schema::Output,
    scrub::Output,
    import::files::Files,
    import::files::Listed,
    import::files::Sum,
    import::report::Listing,
    import::report::Imported,
    import::several::Results,
    sharing::Settings,
    snapshot::Creation,
    snapshot::Deletion,
    snapshot::Listing,
    snapshot::prune::Output,
    status::Output,
    transfer::Output,
    ui::Output,
    unexport::Output,
    attach::Output,
    attach::Detached,
    unmount::Output,
    setup::Output,
    vm::Listing,
    vm::DescribedVm,
];

const LEGEND: &str = "\
With --json, a command prints one JSON object. A command that fails prints its reason to stderr,
and nothing to stdout unless stated here. Later versions add keys and values, and remove none.
  a.b is the key b in the object a, and a[] each element of the array a.
  A key with ? may be absent. A type with ? may be null.
  A name that is not UTF-8 also appears in base64, as KEY_b64.";

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Command, such as `info` or `disk list` [default: all]
    command: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The commands.
        pub commands: Vec<CommandRow>,
    }

    /// A command in the output.
    pub struct CommandRow {
        /// Its words, such as `disk list`.
        pub command: String,
        /// Its keys; none if it has no --json.
        pub keys: Vec<KeyRow>,
        /// Its exit codes.
        pub exit_codes: Vec<ExitCodeRow>,
    }

    /// A key in the output.
    pub struct KeyRow {
        /// a.b is the key b in the object a, and a[] each element of the array a.
        pub key: String,
        /// `string`, `integer`, `boolean`, `array`, `object` or `any`.
        pub r#type: String,
        /// Of an integer: `bytes`, `blocks` (of 4096 bytes), `ms`, `us`, `percent`, `count`, `id`.
        pub unit: Option<String>,
        /// The key may be absent.
        pub optional: bool,
        /// Its value may be null.
        pub nullable: bool,
        /// For people.
        pub meaning: String,
    }

    /// An exit code in the output.
    pub struct ExitCodeRow {
        /// The exit code.
        #[unit(id)]
        pub code: u32,
        /// For people.
        pub meaning: String,
    }
}

/// The output of one command.
#[derive(Default)]
struct Section {
    keys: Vec<Key>,
    exit_codes: Vec<(u8, &'static str)>,
}

/// Prints the description of all commands, or of those that begin with the given words.
pub fn run(options: &Options) -> Result<ExitCode> {
    let wanted = canonical(&options.command)?;
    let mut names: Vec<&str> = TEXT.lines().flat_map(names_in).collect();
    names.retain(|name| !name.starts_with('@') && format!("{name} ").starts_with(&wanted));
    if options.json {
        out::json(Output { commands: names.into_iter().map(to_row).collect() });
    } else {
        LEGEND.lines().for_each(|line| outln!("{line}"));
        names.into_iter().for_each(print);
    }
    Ok(ExitCode::SUCCESS)
}

/// Resolves aliases. Each word of the result ends with a space.
fn canonical(words: &[String]) -> Result<String> {
    let root = Arguments::command();
    let (mut command, mut name) = (&root, String::new());
    for word in words.iter().flat_map(|word| word.split_whitespace()) {
        let unknown = || CouldNotRun(format!("lunfs has no command `{name}{word}`"));
        command = command.find_subcommand(word).ok_or_else(unknown)?;
        name = format!("{name}{} ", command.get_name());
    }
    Ok(name)
}

/// The names in a heading; none in any other line.
fn names_in(line: &str) -> impl Iterator<Item = &str> {
    let names = line.strip_prefix('[').and_then(|line| line.strip_suffix(']'));
    names.into_iter().flat_map(|names| names.split(", "))
}

impl Section {
    /// Parses the section of a command. Panics on a malformed line, which a test finds.
    fn of(name: &str) -> Section {
        let mut section = Section::default();
        section.read(name);
        if section.exit_codes.is_empty() {
            section.read(DEFAULTS);
        }
        section
    }

    fn read(&mut self, name: &str) {
        let mut lines = TEXT.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.find(|line| names_in(line).any(|heading| heading == name)).expect(name);
        for line in lines.take_while(|line| !line.starts_with('[')) {
            match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
                ["exit", code, meaning] => {
                    self.exit_codes.push((code.parse().expect(line), meaning));
                }
                ["use", shared] => self.read(shared),
                ["record", record] => self.keys.extend(keys_of(record)),
                ["omit", prefix] => self.keys.retain(|key| !key.path.starts_with(prefix)),
                _ => panic!("malformed line in schema.txt: {line}"),
            }
        }
    }
}

fn keys_of(record: &str) -> Vec<Key> {
    let (_, keys) = RECORDS.iter().find(|(name, _)| *name == record).expect(record);
    keys()
}

fn to_row(name: &str) -> CommandRow {
    let Section { keys, exit_codes } = Section::of(name);
    let keys = keys.into_iter().map(|key| KeyRow {
        key: key.path,
        r#type: key.kind.into(),
        unit: (!key.unit.is_empty()).then(|| key.unit.into()),
        optional: key.is_optional,
        nullable: key.is_nullable,
        meaning: key.meaning,
    });
    let codes = exit_codes
        .into_iter()
        .map(|(code, meaning)| ExitCodeRow { code: code.into(), meaning: meaning.into() });
    CommandRow { command: name.into(), keys: keys.collect(), exit_codes: codes.collect() }
}

fn print(name: &str) {
    let Section { keys, exit_codes } = Section::of(name);
    outln!("");
    outln!("lunfs {name}");
    let marked = |text: &str, is_marked| format!("{text}{}", if is_marked { "?" } else { "" });
    let width = keys.iter().map(|key| marked(&key.path, key.is_optional).len()).max().unwrap_or(0);
    for Key { path, kind, unit, is_optional, is_nullable, meaning } in keys {
        let (path, kind) = (marked(&path, is_optional), marked(kind, is_nullable));
        outln!("  {path:width$}  {kind:8}  {unit:7}  {meaning}");
    }
    for (code, meaning) in exit_codes {
        outln!("  exit code {code}: {meaning}");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    /// Commands without `--json`, and why.
    const WITHOUT_JSON: &[(&str, &str)] = &[
        ("backup", "its subcommands have it"),
        ("daemon", "hidden; it runs as long as its mount, and its log is JSON"),
        ("generate", "hidden; it writes files for the package"),
        ("guard", "hidden; it runs as long as its locks, and its log is JSON"),
        ("ha agent", "it runs as a service, and its log is JSON"),
        ("ha forget", "it has no result but its exit code"),
        ("ha info", "it prints XML"),
        ("job dismiss", "it has no result but its exit code"),
        ("reaper", "hidden; the output is that of its command"),
        ("lock", "the output is that of its command"),
        ("keeper", "hidden; it prints nothing"),
        ("libvirt-hook", "hidden; libvirt takes its output for XML"),
        ("libvirt-xml", "it prints XML"),
        ("start-waiting", "hidden; its output is for the journal"),
        ("publish-vms", "a timer runs it, and it prints nothing"),
        ("run-timer", "a timer runs it, and its settings have its arguments"),
        ("watch-shutdown", "hidden; its log is JSON"),
        ("supply", "hidden; a daemon reads its output"),
        ("service", "hidden; systemd runs it as long as its mount"),
    ];

    /// Each command that can be run, and whether it has `--json`.
    fn commands() -> BTreeMap<String, bool> {
        fn walk(command: &clap::Command, name: &str, found: &mut BTreeMap<String, bool>) {
            // Only `lunfs-backup` needs these.
            if ["backup archive", "backup supply"].contains(&name) {
                return;
            }
            // A released schema has a section for it.
            found.extend((name == "backup").then(|| (name.into(), false)));
            if !command.is_subcommand_required_set() {
                let has_json =
                    command.get_arguments().any(|argument| argument.get_long() == Some("json"));
                found.insert(name.into(), has_json);
                // It prints the job instead of its result.
                if command.get_arguments().any(|argument| argument.get_long() == Some("no-wait")) {
                    found.insert(format!("{name} --no-wait"), has_json);
                }
            }
            for below in command.get_subcommands().filter(|below| below.get_name() != "help") {
                walk(below, format!("{name} {}", below.get_name()).trim_start(), found);
            }
        }
        let (mut root, mut found) = (Arguments::command(), BTreeMap::new());
        root.build();
        walk(&root, "", &mut found);
        // Each has another output.
        let modes = ["to", "all", "files", "extract", "sha256"];
        found.extend(modes.map(|mode| (format!("import --{mode}"), true)));
        found
    }

    #[test]
    fn every_command_has_json_or_a_reason() {
        let lacking = commands().into_iter().filter(|(_, has_json)| !has_json);
        let lacking: BTreeSet<String> = lacking.map(|(name, _)| name).collect();
        let excused = WITHOUT_JSON.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(lacking, excused, "add --json, or a reason to WITHOUT_JSON");
    }

    #[test]
    fn every_command_has_one_section() {
        let names = TEXT.lines().flat_map(names_in).filter(|name| !name.starts_with('@'));
        let mut described: Vec<&str> = names.collect();
        described.sort_unstable();
        assert_eq!(described, commands().keys().collect::<Vec<_>>(), "edit schema.txt");
    }

    #[test]
    fn every_key_has_a_parent_a_type_and_a_meaning_and_every_number_a_unit() {
        let units = ["bytes", "blocks", "ms", "us", "percent", "count", "id"];
        for (name, has_json) in commands() {
            let Section { keys, exit_codes } = Section::of(&name);
            let (first_code, _) = exit_codes[0];
            assert_eq!((!keys.is_empty(), first_code), (has_json, 0), "{name}");
            let mut known = BTreeSet::from([""]);
            for Key { path, kind, unit, meaning, .. } in &keys {
                let (path, kind) = (path.as_str(), *kind);
                let parent = path.rsplit_once('.').map_or("", |(parent, _)| parent);
                let parent = path.strip_suffix("[]").unwrap_or(parent.trim_end_matches("[]"));
                assert!(known.contains(parent) && known.insert(path), "{name}: {path}");
                let has_unit = match kind {
                    "integer" => units.contains(unit),
                    "string" | "boolean" | "array" | "object" | "any" => unit.is_empty(),
                    _ => false,
                };
                assert!(has_unit && !meaning.is_empty(), "{name}: {path}");
            }
        }
    }

    #[test]
    fn aliases_name_their_commands() {
        for (alias, name) in [
            ("umount", "unmount "),
            ("disk ls", "disk list "),
            ("disk rm", "disk delete "),
            ("snapshot ls", "snapshot list "),
            ("snapshot rm", "snapshot delete "),
        ] {
            assert_eq!(canonical(&[alias.into()]).unwrap(), name);
        }
    }
}
