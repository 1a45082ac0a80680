//! A clone finds the checksums of its originals without asking the other disks of its volume.

use std::process::Stdio;

use lunfs_needs::test_needs;

use super::scrubs::{DISK, flip};
use super::site::Site;
use crate::gate::Gate;
use crate::scripts::Detached;

/// `clones PREFIX COUNT` makes clones of a small template, each with a snapshot.
const CLONES: &str = "clones() {
    [ -e a/d ] || { lunfs disk create a/d --size 1M; put a/d 0 1; lunfs snapshot create a/d@s; }
    for n in $(seq $2); do lunfs clone a/d@s a/$1$n; lunfs snapshot create a/$1$n@s; done
}";

/// The requests about disks that a line sends. The others report progress, at intervals of time.
fn requests_of(site: &Site, line: &str) -> usize {
    let mut gate = Gate::new();
    let mut command = site.shell(line).stdout(Stdio::null()).spawn().unwrap();
    gate.run_until(&mut command, |_| false);
    assert!(command.wait().unwrap().success(), "{line}");
    let is_counted = |request: &&String| {
        let counted = ["disks", "history", "ancestors", "origins"];
        counted.iter().any(|op| request.contains(&format!("\"op\":\"{op}\"")))
    };
    gate.requests.iter().filter(is_counted).count()
}

/// Each asked every disk of the volume for its history.
#[test_needs(fuse, python)]
fn the_first_backup_and_the_move_of_a_clone_ask_no_other_clone() {
    let site = Site::new("strangers");
    let _other = Detached(&site.fixture, "other");
    site.ok(
        "lunfs format --size 96M --slots 64 other.img; mkdir other; lunfs mount other.img other",
    );
    site.ok(&format!("{CLONES}; init; clones x 0; lunfs scrub a; clones x 4"));
    let costs = |saved: &str, moved: &str| {
        let backup = format!("lunfs backup create a/{saved}");
        let relocation = format!("lunfs disk move a/{moved} other");
        [backup, relocation].map(|line| requests_of(&site, &line))
    };
    let beside_few = costs("x1", "x2");
    site.ok(&format!("{CLONES}; clones y 8"));
    assert_eq!(costs("x3", "x4"), beside_few);
}

/// It listed the whole volume for a warning about space.
#[test_needs(fuse, python)]
fn the_restore_of_a_small_disk_lists_no_directory() {
    let site = Site::new("unlisted");
    site.ok(&format!("{CLONES}; init; clones x 1; lunfs backup create a/x1"));
    let beside_few = requests_of(&site, "lunfs backup restore a/x1 --to a/first");
    site.ok("mkdir a/1 a/2 a/3");
    assert_eq!(requests_of(&site, "lunfs backup restore a/x1 --to a/second"), beside_few);
}

/// A scrub of 300 small clones took minutes.
#[test_needs(fuse, python)]
fn a_scrub_sends_the_same_requests_for_each_further_clone() {
    let site = Site::new("linear");
    site.ok(&format!("{CLONES}; clones x 0; lunfs scrub a; cp -a a/.lunfs/scrub template"));
    let [first, second, third] = ["x", "y", "z"].map(|prefix| {
        site.ok(&format!("{CLONES}; clones {prefix} 3; rm a/.lunfs/scrub/*"));
        site.ok("cp template/* a/.lunfs/scrub");
        requests_of(&site, "lunfs scrub a")
    });
    assert_eq!(third - second, second - first);
}

/// The daemon remembers the path of a template, which is only a hint.
#[test_needs(fuse)]
fn a_clone_finds_its_template_under_another_name() {
    let site = Site::new("renamed");
    site.ok(&format!(
        "{DISK}; lunfs scrub a; lunfs clone a/d@s a/vm
        mkdir -p a/old/templates; mv a/d a/old/templates/base; lunfs disk create a/d --size 1M"
    ));
    flip(&site, "a/vm", 5000);
    site.refused("lunfs send a/vm >stream", "is damaged at 0");
}

/// The backing chain leads to no checksums then.
#[test_needs(fuse)]
fn a_clone_is_compared_with_a_sibling_if_its_template_is_deleted_or_has_no_checksums() {
    for (name, then) in [("deleted", "lunfs disk delete a/d"), ("unread", ":")] {
        let site = Site::new(name);
        // The first transfer searches the volume before the sibling with checksums exists.
        site.ok(&format!(
            "{DISK}; lunfs clone a/d@s a/vm; for n in $(seq 9); do lunfs clone a/d@s a/$n; done
            lunfs send a/vm >stream; rm -f a/.lunfs/scrub/*
            lunfs clone a/d@s a/sibling; lunfs snapshot create a/sibling@s
            lunfs send a/sibling@s >stream; {then}"
        ));
        flip(&site, "a/vm", 5000);
        site.refused("lunfs disk copy a/vm a/copy", "is damaged at 0");
    }
}

/// Each new file of checksums listed those of all disks, to find the ones that were left over.
#[test_needs(fuse)]
fn checksums_are_removed_with_their_snapshot() {
    let site = Site::new("removed");
    let files = || site.ok("ls a/.lunfs/scrub/[0-9]* | wc -l");
    site.ok(&format!("{DISK}; lunfs snapshot create a/d@t; lunfs scrub a"));
    assert_eq!(files(), "2");
    site.ok("lunfs snapshot delete a/d@s");
    assert_eq!(files(), "1");
    flip(&site, "a/d@t", 5000);
    site.refused("lunfs send a/d@t >stream", "is damaged at 0");
}

/// The search of the volume had noted only the disks next to each shared layer.
#[test_needs(fuse)]
fn a_clone_is_compared_with_a_clone_of_a_later_snapshot() {
    let site = Site::new("later");
    site.ok(&format!(
        "{DISK}; lunfs clone a/d@s a/vm; lunfs snapshot create a/d@t; lunfs clone a/d@t a/later
        lunfs snapshot create a/later@s; lunfs send a/later@s >stream"
    ));
    flip(&site, "a/vm", 5000);
    site.refused("lunfs disk copy a/vm a/copy", "is damaged at 0");
}

#[test_needs(fuse)]
fn a_sibling_stands_in_for_a_template_whose_checksums_are_lost() {
    let site = Site::new("lost");
    site.ok(&format!(
        "{DISK}; lunfs scrub a; template=$(ls a/.lunfs/scrub/[0-9]*); lunfs clone a/d@s a/vm
        lunfs clone a/d@s a/sibling; lunfs snapshot create a/sibling@s
        lunfs send a/sibling@s >stream; : >$template"
    ));
    flip(&site, "a/vm", 5000);
    site.refused("lunfs disk copy a/vm a/copy", "is damaged at 0");
}
