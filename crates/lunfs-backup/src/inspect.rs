//! `lunfs backup list` and `lunfs backup verify`.

use std::collections::HashSet;

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_api::transfer::Step;
use lunfs_mover::pipeline;
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use serde_json::json;

use crate::catalogue::{self, Backup, DEFINITION, NVRAM};
use crate::output::{self, say, warn};
use crate::settings::Settings;

/// The arguments of `list`.
#[derive(Args)]
pub struct List {
    /// Only the backups of this name
    name: Option<String>,
}

/// The arguments of `verify`.
#[derive(Args)]
pub struct Verify {
    /// Names of backups, or the starts of IDs [default: the last backup of each name]
    backups: Vec<String>,
    /// Every backup
    #[arg(long, conflicts_with = "backups")]
    all: bool,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    no_lock: bool,
}

/// Lists the backups, oldest first.
pub fn list(settings: &Settings, List { name }: &List) -> Result<()> {
    let (mut all, unread) = catalogue::list(&settings.open()?)?;
    all.retain(|backup| name.as_ref().is_none_or(|name| *name == backup.name));
    let row = |Backup { id, name, time, snapshot }: &Backup| {
        let (time, disks) = (time.to_string(), &snapshot.paths);
        json!({ "id": id, "name": name, "time": time, "disks": disks })
    };
    settings.print(
        &json!({ "backups": all.iter().map(row).collect::<Vec<_>>() }),
        "ID        time                  disks  name",
    )?;
    for Backup { id, name, time, snapshot } in all.iter().filter(|_| !settings.json) {
        say(&format!(
            "{}  {time:.0}  {:5}  {name}",
            id.short(),
            snapshot.paths.iter().flatten().count()
        ))?;
    }
    ensure!(unread == 0, "the list is incomplete");
    Ok(())
}

/// Reads each blob of the backups once.
pub fn verify(settings: &Settings, options: &Verify) -> Result<()> {
    let repository = settings.open()?;
    settings.reading(&repository, options.no_lock, |_| {
        let listed @ (all, unread) = &catalogue::list(&repository)?;
        let is_last = |it: &&Backup| {
            all.iter().rfind(|other| other.name == it.name).is_some_and(|last| last.id == it.id)
        };
        let wanted: Vec<&Backup> = match options.backups.is_empty() {
            true => all.iter().filter(|it| options.all || is_last(it)).collect(),
            false => options
                .backups
                .iter()
                .map(|key| catalogue::find(listed, key))
                .collect::<Result<_>>()?,
        };
        let (index, mut sound, mut rows, mut failed) =
            (Index::load(&repository)?, HashSet::new(), Vec::new(), *unread);
        for backup @ Backup { id, name, .. } in &wanted {
            let error = read(backup, &index, &mut sound).err().map(|why| format!("{why:#}"));
            match &error {
                Some(why) => {
                    warn(&format!("{name}: backup {} cannot be restored: {why}", id.short()));
                }
                None if settings.json => {}
                None => say(&format!("{name}: backup {} is intact", id.short()))?,
            }
            failed += usize::from(error.is_some());
            rows.push(json!({ "id": id, "name": name, "error": error }));
        }
        settings.print(&json!({ "backups": rows }), "")?;
        ensure!(failed == 0, "{failed} backups are damaged");
        ensure!(!wanted.is_empty(), "{} has no backups", repository.shown);
        Ok(())
    })
}

fn read(backup: &Backup, index: &Index<'_>, sound: &mut HashSet<Id>) -> Result<()> {
    let (manifest, display) = (backup.manifest(index)?, output::mover(None).display);
    let small =
        [manifest.domain.as_ref().map(|_| DEFINITION), manifest.nvram.as_ref().map(|_| NVRAM)];
    small.into_iter().flatten().try_for_each(|path| backup.file(index, path).map(drop))?;
    for disk in &manifest.disks {
        backup.chunks(index, disk)?;
        let mut ids = backup.node(index, &disk.path)?.content.unwrap_or_default();
        let mut seen = HashSet::new();
        ids.retain(|id| !sound.contains(id) && seen.insert(*id));
        let (total, mut done) = (ids.len() as u64 * disk.chunk, 0);
        let read = |id| index.read(BlobKind::Data, id).map(|_| id);
        let result = pipeline::run(ids.into_iter().map(Ok), read, |id| {
            sound.insert(id);
            done += disk.chunk;
            display.iter().for_each(|display| display(Some((Step::Copying, done, total))));
            Ok(())
        });
        display.iter().for_each(|display| display(None));
        result.with_context(|| disk.path.clone())?;
    }
    Ok(())
}
