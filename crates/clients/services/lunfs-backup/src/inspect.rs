//! `lunfs backup list` and `lunfs backup verify`.

use std::collections::HashSet;

use anyhow::{Context, Result};
use lunfs_api::transfer::TransferStep;
use lunfs_cli::backup::output::{ListedBackup, Listing, Verified, VerifiedBackup};
use lunfs_cli::backup::{List, Verify};
use lunfs_cli::transfer::Rate;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{errln, outln, yes_or_no};
use lunfs_client::terminal::table::Table;
use lunfs_mover::job::StepProgress;
use lunfs_mover::pipeline;
use lunfs_operations::stored::Stored;
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::repository::is_damage;

use crate::catalogue::{Backup, Catalogue};
use crate::manifest::{Contents, map_path};
use crate::settings::Settings;
use crate::{damage, monitor, watch};

/// Lists the backups, oldest first.
pub fn list(settings: &Settings, List { name, pins }: &List) -> Result<()> {
    let catalogue = Catalogue::load(&settings.open()?)?;
    let names = name.as_deref().map(|key| {
        let below = catalogue.below(key).into_iter().map(|last| last.name.clone());
        Vec::from_iter(below.chain([catalogue.name(key)]).map(|name| catalogue.is_of(&name)))
    });
    let all = if *pins { &catalogue.pins } else { &catalogue.backups };
    let is_wanted = |backup: &&Backup| {
        names.as_ref().is_none_or(|names| names.iter().any(|is_of| is_of(backup)))
    };
    let all = all.iter().filter(is_wanted);
    let row = |backup: &Backup| ListedBackup {
        backup: backup.named(),
        time: backup.time.to_string(),
        disks: backup.disks().map(Into::into).collect(),
        series: backup.series.clone(),
        frozen: backup.is_frozen(),
    };
    let listing = Listing { backups: all.clone().map(row).collect() };
    let mut table = Table::new(&["ID", "time", ">disks", "frozen", "name"]);
    for backup @ Backup { id, name, time, series, .. } in all {
        let remark = match (backup.pin(), series) {
            (Some((disk, _)), _) if *pins => format!(", made for the disk that was then {disk}"),
            (_, Some(series)) if catalogue.series(name).len() > 1 => format!(" (series {series})"),
            _ => String::new(),
        };
        let disks = backup.disks().count();
        table.add(&[
            &id.short(),
            &format!("{time:.0}"),
            &disks,
            &yes_or_no(backup.is_frozen()),
            &format!("{name}{remark}"),
        ]);
    }
    settings.print(&listing, &table.lines().join("\n"));
    require!(catalogue.unread == 0, Failed, "the list is incomplete");
    Ok(())
}

fn wanted<'a>(options: &Verify, catalogue: &'a Catalogue) -> Result<Vec<&'a Backup>> {
    if !options.backups.is_empty() {
        let of_key = |key: &String| match catalogue.below(key) {
            none if none.is_empty() => catalogue.find(key).map(|backup| vec![backup]),
            all => Ok(all),
        };
        return Ok(options.backups.iter().map(of_key).collect::<Result<Vec<_>>>()?.concat());
    }
    let needed = catalogue.lasts().into_iter().chain(&catalogue.pins);
    let trees: HashSet<Id> = needed.map(|backup| backup.snapshot.tree).collect();
    Ok(catalogue
        .backups
        .iter()
        .filter(|backup| options.all || trees.contains(&backup.snapshot.tree))
        .collect())
}

/// Reads each blob of the backups once, and examines the pins.
pub fn verify(settings: &Settings, options: &Verify) -> Result<()> {
    let repository = &settings.open()?;
    let verified = settings.reading(repository, options.no_lock, |_| {
        let catalogue = &monitor::compared_catalogue(repository)?;
        let (wanted, index) = (wanted(options, catalogue)?, &damage::index(repository)?);
        let (mut sound, mut rows, mut failed) = (HashSet::new(), Vec::new(), Vec::new());
        for backup @ Backup { id, name, .. } in &wanted {
            let error = read(backup.contents(index), &mut sound).err();
            match &error {
                Some(why) => {
                    errln!("{name}: backup {} cannot be restored: {why:#}", id.short());
                    is_damage(why).then(|| damage::report(repository, backup, &format!("{why:#}")));
                    failed.push(name);
                }
                None if settings.options.json => {}
                None => outln!("{name}: backup {} is intact", id.short()),
            }
            rows.push(VerifiedBackup {
                backup: backup.named(),
                error: error.map(|why| format!("{why:#}")),
            });
        }
        damage::remember(index);
        for last in
            catalogue.lasts().iter().filter(|last| options.all && !failed.contains(&&last.name))
        {
            damage::clear(repository, &last.name);
        }
        settings.print(&Verified { backups: rows }, "");
        let failed = failed.len() + catalogue.unread;
        require!(
            failed == 0,
            Corrupt,
            "{failed} backups are damaged; `restore --keep-going` saves the rest"
        );
        require!(!wanted.is_empty(), NotFound, "{} has no backups", repository.shown);
        Ok(())
    });
    let is_safe = !options.backups.is_empty() || watch::one(settings, repository, options.no_lock);
    verified?;
    require!(is_safe, Failed, "a disk needs a backup that is lost, or in danger");
    Ok(())
}

/// Goes on after damage, since the next backup heals only what is known.
fn read(contents: Contents<'_>, sound: &mut HashSet<Id>) -> Result<()> {
    let manifest = contents.manifest()?;
    let small = manifest.small_files().into_iter();
    let small = small.map(|path| contents.file(path, manifest.files.get(path)).map(drop));
    let disks = manifest
        .disks
        .iter()
        .map(|disk| read_disk(contents, disk, sound).with_context(|| disk.path.clone()));
    Vec::from_iter(disks.chain(small)).into_iter().collect()
}

fn read_disk(contents: Contents<'_>, disk: &Stored, sound: &mut HashSet<Id>) -> Result<()> {
    let (mut layout, display) = (contents.layout(disk)?, Rate::default().options().display);
    let (mut ids, mut seen) = (layout.node.content.take().unwrap_or_default(), HashSet::new());
    ids.retain(|id| !sound.contains(id) && seen.insert(*id));
    let (total, mut done, mut damage) = (ids.len() as u64 * disk.chunk, 0, Ok(()));
    let read = |id| Ok(contents.index.read(BlobKind::Data, id).map(|_| id));
    let result = pipeline::run(ids.into_iter().map(Ok), read, |id| {
        match id {
            Err(why) if is_damage(&why) => damage = Err(why),
            id => sound.extend([id?]),
        }
        done += disk.chunk;
        let progress = StepProgress { step: TransferStep::Verifying, done, total };
        display.iter().for_each(|display| display(Some(progress)));
        Ok(())
    });
    display.iter().for_each(|display| display(None));
    // No restore needs it yet, but the index notes its damage.
    disk.order
        .as_deref()
        .and_then(lunfs_restic::id::Id::parse)
        .inspect(|order| drop(contents.file(&map_path(*order), Some(order))));
    result.and(damage).and(layout.ensure_whole())
}
