//! Each command that takes a path, with each spelling of each kind of path.

use lunfs_harness::vmdk::Vm;
use lunfs_harness::{sample_or, stderr_of};
use lunfs_needs::test_needs;

use super::site::{Machine, images};

/// The disk `vm/d` is on the member `b`, and `c` has left the pool. `$E` is a backup of another.
const VARIABLES: &str = "D=b/vm/d S=/run/lunfs/s E=$PWD/a/gone
    renew() { lunfs rm $D || rm -f $D; new $D 1; lunfs snapshot create $D@s; }";

/// One more than the spellings, so that a sample has about one case of each row, and all spellings.
const SAMPLE_STEP: usize = SPELLINGS.len() + 1;

/// Each with its kind, as in the table.
const SPELLINGS: [(char, &str); 14] = [
    ('f', "b/vm/d"),
    ('f', "a/vm/d"),
    ('f', "$PWD/c/vm/d"),
    ('f', "/@p/vm/d"),
    ('f', "$X/@p/vm/d"),
    ('f', "$X$PWD/a/vm/d"),
    ('n', "b/vm/new"),
    ('n', "/@p/vm/new"),
    ('n', "$PWD/c/vm/new"),
    ('d', "b/vm"),
    ('p', "/@p/vm"),
    ('m', "b"),
    ('m', "$PWD/b/"),
    ('p', "/@p"),
];

/// A row of the table.
struct Row<'a> {
    kinds: &'a str,
    before: &'a str,
    command: &'a str,
    after_success: &'a str,
    after_any: &'a str,
}

fn rows() -> impl Iterator<Item = Row<'static>> {
    let lines = include_str!("arguments.txt").lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| match Vec::from_iter(line.split('#').map(str::trim))[..] {
        [""] | [_, "-"] => None,
        [_, kinds, before, command, after_success, after_any] => {
            Some(Row { kinds, before, command, after_success, after_any })
        }
        _ => panic!("{line}"),
    })
}

/// `snapshot prune /@tank` pruned nothing, and most commands lost a disk that had moved.
#[test_needs(fuse, restic, linux_6_9)]
fn every_command_takes_every_spelling_or_refuses_its_kind() {
    let fixture = images("arguments");
    let one = Machine::first(&fixture);
    Vm::create(&fixture.0.join("old/web"), vec![vec![1; 4096]]);
    one.ok(&format!(
        "{VARIABLES}; mkdir a/vm b/vm; renew; head -c 1M /dev/urandom >image
        lunfs pool create p a b c; lunfs pool remove c; lunfs unmount c
        init; new $E 1; lunfs backup create --each $E $D /@p/vm/d; lunfs rm $E"
    ));
    let all = rows().flat_map(|row| {
        let Row { kinds, before, command, after_success, after_any } = row;
        SPELLINGS.map(|(kind, spelling)| {
            let line = format!(
                "{VARIABLES}; x={spelling}\n{before}\nif lunfs {command} >out; then
                {after_success}\necho taken; else echo refused; fi\n{after_any}"
            );
            // A name that nothing has yet is no test of a command for existing files.
            let is_open =
                kinds.contains(kind.to_ascii_uppercase()) || kind == 'n' && !kinds.contains('n');
            (!is_open).then_some((line, kinds.contains(kind)))
        })
    });
    let all = Vec::from_iter(all);
    let mut wrong = 0;
    for (line, is_taken) in all.iter().step_by(sample_or(SAMPLE_STEP, 1)).flatten() {
        let output = lunfs_harness::output_of(&mut one.shell(line));
        let (printed, said) = (String::from_utf8_lossy(&output.stdout), stderr_of(&output));
        let result = if *is_taken { "taken" } else { "refused" };
        let misleads = ["cannot find /@", "not on a mounted", "panicked"]
            .iter()
            .any(|text| said.contains(text));
        if !output.status.success() || !printed.lines().any(|line| line == result) || misleads {
            eprintln!("not {result}: {}\n{said}", &line[VARIABLES.len()..]);
            wrong += 1;
        }
    }
    assert_eq!(wrong, 0);
}
