//! Damaged repositories: a restore is exact, or says what is missing.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use lunfs_harness::stderr_of;
use lunfs_needs::test_needs;
use serde_json::Value;

use super::site::Site;

const DISK: &str = "init; lunfs disk create a/d --size 8200K; put a/d 1 1280";

/// Restores what is left of `a/d`, and compares it. Returns the lost bytes, unless all is in doubt.
fn salvage(site: &Site, id: &str) -> Option<usize> {
    let output = site.run(&format!("lunfs backup restore {id} --to a/e --keep-going --json"));
    let mut printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let Value::Array(lost) = printed["lost"].take() else {
        assert!(output.status.code() == Some(1) && !site.fixture.0.join("a/e").exists());
        return None;
    };
    assert_eq!(output.status.success(), lost.is_empty());
    let (mut expected, mut sum) = (fs::read(site.fixture.0.join("a/d")).unwrap(), 0);
    for part in lost.iter().filter(|part| part["path"].as_str().unwrap().ends_with("a/d")) {
        let [at, end]: [usize; 2] = serde_json::from_value(part["range"].clone()).ok()?;
        expected[at..end].fill(0);
        sum += end - at;
    }
    assert!(fs::read(site.fixture.0.join("a/e")).unwrap() == expected, "{lost:?}");
    Some(sum)
}

#[test_needs(fuse, current_restic)]
fn chunks_keep_their_places_after_restic_has_cut_one_out() {
    let site = Site::current("cut");
    site.ok(DISK);
    let (id, _) = site.back_up("a/d");
    site.ok("cp -a repo copy; spoil; restic repair packs ${pack##*/}");
    site.ok("restic repair snapshots --forget");
    site.refused("lunfs backup verify", "has cut");
    site.refused("lunfs backup restore a/d --to a/e --instant", "has cut");
    site.refused("lunfs backup restore a/d --to a/e", "--keep-going");
    assert_eq!(salvage(&site, &id), Some(1 << 20));
    site.ok("configure; sed -i s/repo$/copy/ /etc/lunfs/backup.env");
    site.ok("lunfs backup restore a/d --to a/f; cmp a/d a/f");
}

#[test_needs(fuse, restic)]
fn known_damage_shows_until_the_next_backup_of_any_machine_has_healed_it() {
    let site = Site::new("healed");
    site.ok(DISK);
    let (id, _) = site.back_up("a/d");
    site.refused("configure; spoil; lunfs backup verify", "restic repair packs");
    site.ok("lunfs backup watch; lunfs metrics | grep 'findings{code=\"backup_damaged\"} 1'");
    assert_eq!(site.codes(), "backup_damaged");
    site.ok("unshare -m sh -c 'mount -t tmpfs none /var/lib/lunfs; lunfs backup create a/d'");
    site.ok(&format!("lunfs backup watch; same {id} a/d"));
    assert_eq!(site.codes(), "");
    site.refused("LUNFS_KEEP='--keep-last 1' lunfs backup prune", "before any prune");
}

#[test_needs(fuse, restic)]
fn damage_neither_displaces_the_last_sound_backup_nor_hangs_the_next() {
    let mut site = Site::new("displaced");
    site.variables.push(("LUNFS_KEEP", "--keep-last 1"));
    site.ok(&format!("{DISK}; configure"));
    let (id, _) = site.back_up("a/d");
    site.ok("put a/d 0 2048; lunfs backup create a/d; lunfs archive a/d --idle 0s");
    site.ok("spoil; rm $pack; restic rebuild-index");
    site.refused("timeout 100 lunfs backup create a/d", "its source is damaged");
    site.refused(&format!("lunfs backup prune {id}"), "no backup has the name");
    assert_eq!(site.ok("lunfs backup prune --dry-run"), "all backups stay");
}

/// `LUNFS_DAMAGES` selects the rounds, as in `0..200`.
#[test_needs(fuse, current_restic)]
fn after_random_damage_a_restore_is_exact_or_says_what_is_missing() {
    let rounds =
        std::env::var("LUNFS_DAMAGES").unwrap_or(lunfs_harness::sample_or("0..4", "0..40").into());
    let (site, (from, to)) = (Site::current(&rounds), rounds.split_once("..").unwrap());
    site.ok(&format!("{DISK}; for n in 3 7; do lunfs backup create a/d; put a/d $n 258; done"));
    let (id, _) = site.back_up("a/d");
    // Data is most of a repository.
    let files = site.ok("cp -a repo sound; ls -S $(find repo -type f; find repo -size +99k)");
    let (files, mut outcomes) = (Vec::from_iter(files.lines()), [0; 3]);
    for round in from.parse().unwrap()..to.parse().unwrap() {
        let mut hasher = DefaultHasher::new();
        let mut below = |end: usize| {
            u64::hash(&round, &mut hasher);
            hasher.finish() as usize % end
        };
        site.ok("rm -rf repo a/e a/e.partial; cp -a sound repo");
        let (file, other) = (files[below(files.len())], files[below(files.len())]);
        let at = below(fs::metadata(site.fixture.0.join(file)).unwrap().len() as usize);
        let damage = [
            "printf spoilt | dd of=$f bs=1 seek=$at conv=notrunc",
            "fallocate --punch-hole -o $at -l 64K $f",
            "truncate -s $at $f",
            "cat $other >$f",
            "rm $f",
        ][below(5)];
        let repair = ["", "", "index", "packs ${f##*/}"][below(4)];
        println!("{round}: {file}, {at}: {damage}; {repair}");
        site.ok(&format!("f={file} at={at} other={other}; {damage}"));
        if !repair.is_empty() {
            // restic repeats a read that fails for many minutes.
            let restic = "timeout 10 restic --no-cache repair";
            site.run(&format!("f={file}; {restic} {repair}; {restic} snapshots --forget"));
            site.ok("rm -f repo/locks/* pack-*");
        }
        let is_intact = site.run(&format!("lunfs backup verify {id}")).status.success();
        let restore = site.run(&format!("lunfs backup restore {id} --to a/e"));
        if restore.status.success() {
            site.ok("cmp a/d a/e");
            outcomes[0] += 1;
        } else {
            assert!(!is_intact && restore.status.code() == Some(1), "{}", stderr_of(&restore));
            outcomes[1 + usize::from(salvage(&site, &id).is_none())] += 1;
        }
    }
    println!("exact, with lost ranges, refused or in doubt: {outcomes:?}");
}
