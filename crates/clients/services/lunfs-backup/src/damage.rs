//! Remembers damaged packs, so that no later backup relies on them.
//!
//! A pack has a mark on the machine that has found it, and on its volumes for the other hosts. A
//! mark is only a hint: each reader examines the pack again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::backup::{Code, Finding};
use lunfs_client::control;
use lunfs_client::failure::is_absent;
use lunfs_client::terminal::out::errln;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::Repository;
use lunfs_rules::advice;

use crate::catalogue::{Backup, Catalogue};
use crate::monitor;

fn directories(repository: &Repository) -> Vec<PathBuf> {
    let mounts = control::lunfs_mounts().unwrap_or_default().into_iter();
    let mounts = mounts.filter(|mount| {
        !mount.is_read_only() && lunfs_operations::daemons::host_of(mount).is_some()
    });
    let roots =
        mounts.map(|mount| mount.point.join(".lunfs")).chain([lunfs_sys::state::DIRECTORY.into()]);
    roots.map(|root| root.join("backup-damage").join(repository.config.id.to_string())).collect()
}

/// The file that says that a pack was found damaged.
struct Mark {
    pack: Id,
    path: PathBuf,
}

fn marks_in(dir: &Path) -> Result<Vec<Mark>> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>) {
        Err(why) if is_absent(why.kind()) => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot list {}", dir.display()))?,
    };
    let mark = |entry: &fs::DirEntry| {
        Some(Mark { pack: Id::parse(entry.file_name().to_str()?)?, path: entry.path() })
    };
    Ok(entries.iter().filter_map(mark).collect())
}

/// The index of a repository, which knows the damage that was found before. Marks that cannot be
/// listed must not prevent a backup or a restore.
pub fn index(repository: &Repository) -> Result<Index<'_>> {
    index_with(repository, |dir| Ok(marks_in(dir).unwrap_or_default()))
}

/// The packs that are known to be damaged. Fails unless all marks can be listed.
pub fn packs(repository: &Repository) -> Result<BTreeSet<Id>> {
    Ok(index_with(repository, marks_in)?.damaged_packs())
}

fn index_with(repository: &Repository, list: fn(&Path) -> Result<Vec<Mark>>) -> Result<Index<'_>> {
    let index = Index::load(repository)?;
    let mut marks = BTreeMap::<Id, Vec<PathBuf>>::new();
    for dir in directories(repository) {
        for Mark { pack, path } in list(&dir)? {
            marks.entry(pack).or_default().push(path);
        }
    }
    for (pack, paths) in marks {
        // A mirror has the same ID, and may be sound.
        let is_own = |path: &&PathBuf| {
            fs::read(path).is_ok_and(|location| location == repository.shown.as_bytes())
        };
        if !index.examine(pack)? {
            paths.iter().filter(is_own).for_each(|path| drop(fs::remove_file(path)));
        }
    }
    Ok(index)
}

/// Says how to get rid of damaged packs. A prune might keep their blobs instead of sound copies.
pub fn advice(packs: &BTreeSet<Id>) -> String {
    let ids = Vec::from_iter(packs.iter().take(8).map(Id::to_string));
    format!(
        "{} packs are damaged or missing: before any prune, run `restic repair index` and \
         {repair} (docs/backup.md)",
        packs.len(),
        repair = advice!("restic repair packs").with_words(&ids)
    )
}

/// Marks the packs that an index has found damaged.
pub fn remember(index: &Index<'_>) {
    let (packs, shown) = (index.damaged_packs(), &index.repository.shown);
    if packs.is_empty() {
        return;
    }
    errln!("{}", advice(&packs));
    for dir in directories(index.repository) {
        let mut new =
            packs.iter().map(|pack| dir.join(pack.to_string())).filter(|path| !path.exists());
        let marked =
            fs::create_dir_all(&dir).and_then(|()| new.try_for_each(|path| fs::write(path, shown)));
        if let Err(why) = marked.and_then(|()| Ok(rustix::fs::syncfs(fs::File::open(&dir)?)?)) {
            errln!("backups may not learn of that: cannot write {}: {why}", dir.display());
        }
    }
}

/// Shows a damaged backup in `status`.
pub fn report(repository: &Repository, Backup { id, name, .. }: &Backup, why: &str) {
    let what = format!("the backup {} of {name} is damaged: {why}", id.short());
    let advice = "make a new backup, which stores lost chunks again; `restic forget` this one if \
                  `lunfs backup verify --all` still names it";
    monitor::report(
        |_| false,
        [Finding {
            repository: repository.config.id.to_string(),
            ..monitor::finding(Code::Damaged, name, what, advice)
        }],
    );
}

fn is_about(repository: &Repository, finding: &Finding) -> bool {
    finding.code == Code::Damaged && finding.repository == repository.config.id.to_string()
}

/// Ends the findings about backups that were removed. Only the text that `report` gives a finding
/// has the ID of its backup.
pub fn clear_removed(backups: &[Backup]) {
    let is_removed = |what: &str| backups.iter().any(|backup| what.contains(&backup.id.short()));
    monitor::report(|finding| finding.code == Code::Damaged && is_removed(&finding.what), []);
}

/// Ends the finding about a damaged backup of this name.
pub fn clear(repository: &Repository, name: &str) {
    monitor::report(|finding| is_about(repository, finding) && finding.name == name, []);
}

/// Whether a backup has no known damage. One that cannot be read now does not count as sound.
pub fn is_sound(backup: &Backup, index: &Index<'_>) -> bool {
    let contents = backup.contents(index);
    let check = |disk| {
        contents
            .layout(&disk)
            .and_then(|layout| layout.ensure_whole().and(layout.ensure_present(index)))
    };
    contents.manifest().and_then(|manifest| manifest.disks.into_iter().try_for_each(check)).is_ok()
}

/// Ends the findings about names that are forgotten, or of which any machine has made a sound
/// backup since.
pub fn review(repository: &Repository, catalogue: &Catalogue) -> Result<()> {
    // The watch must go on to the pins, and reports this error at its end.
    let mut all = monitor::findings().unwrap_or_default();
    all.retain(|finding| is_about(repository, finding));
    if all.is_empty() {
        return Ok(());
    }
    let index = &index(repository)?;
    for Finding { name, due_ms, .. } in &all {
        let is_replacement = |last: &&Backup| {
            last.time.as_millisecond().unsigned_abs() > *due_ms && is_sound(last, index)
        };
        if catalogue.of(name, None).first().map_or(catalogue.unread == 0, is_replacement) {
            clear(repository, name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_that_cannot_be_listed_are_not_taken_for_none() {
        let dir = std::env::temp_dir().join(format!("lunfs-backup-marks-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(Id::of(b"pack").to_string()), "").unwrap();
        std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
        let count = |name| marks_in(&dir.join(name)).map(|marks| marks.len()).ok();
        let counts = [".", "gone", "loop"].map(count);
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(counts, [Some(1), Some(0), None]);
    }
}
