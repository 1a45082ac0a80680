//! `lunfs backup mend`: rewrites damaged ranges of a disk from its backups.
//!
//! Invariant: data goes into a snapshot only if it has the recorded checksum, or if the user has
//! named both the backup and the range.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_cli::backup::Mend;
use lunfs_cli::backup::output::{Mended, MendedRange};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::{errln, outln};
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::reader::{Damage, Hold};
use lunfs_mover::scrub::{EXTENT, Scrub, Snapshot, has_losses, ranges_of, sum_of};
use lunfs_operations::stored::Stored;
use lunfs_restic::format::BlobKind;
use lunfs_restic::index::Index;
use lunfs_rules::disk_state::Operation;
use rustix::fs::OFlags;

use crate::catalogue::{Backup, Catalogue};
use crate::damage;
use crate::manifest::{Layout, zeroes};
use crate::settings::Settings;

/// Mends all that it can, and fails if damage is left.
pub fn run(settings: &Settings, options: &Mend) -> Result<()> {
    let (disk, _) = &lunfs_paths::series::find(&options.disk.disk)?;
    let repository = settings.open()?;
    let name = options.disk.snapshot.as_deref();
    name.map(|name| disk.version(name)).transpose()?;
    let mut snapshots = Snapshot::all(disk)?;
    snapshots.retain(|snapshot| name.is_none_or(|name| snapshot.version.name == name));
    settings.reading(&repository, options.no_lock, |_| {
        let (catalogue, index) = (Catalogue::load(&repository)?, &damage::index(&repository)?);
        let backups = match &options.from {
            Some(key) => vec![catalogue.find(key)?],
            None => catalogue.backups.iter().rev().collect(),
        };
        let scrub = Scrub::open(&disk.mount)?;
        let job = Job::start(JobKind::Restore, &Disks::Reads(disk), &Default::default())?;
        let ranges = Vec::new();
        let mut mending = Mending { options, disk, index, backups, job: &job, scrub, ranges };
        let result = match name {
            None if !options.range.is_empty() => mending.current_state(),
            // Oldest first, since later snapshots inherit from it.
            _ => snapshots.iter().try_for_each(|snapshot| mending.snapshot(snapshot)),
        };
        let ranges = mending.ranges;
        job.end(result, format!("the mend of {} has ended", disk.shown()))?;
        report(settings, disk, ranges)
    })
}

fn report(settings: &Settings, disk: &Disk, ranges: Vec<MendedRange>) -> Result<()> {
    for range in ranges.iter().filter(|_| !settings.options.json) {
        let MendedRange { snapshot, offset, length, backup } = range;
        let name = snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
        let from = backup.as_ref().map(|id| format!("mended from the backup {}", &id[..8]));
        let outcome = from.as_deref().unwrap_or("still damaged");
        outln!("{}{name}: the range {offset}+{length} is {outcome}", disk.shown());
    }
    if has_losses(disk)? {
        errln!(
            "a scrub finds only those losses of a repair that had checksums: mend the others in \
             its report with --from, --range and --force, then run `lunfs scrub --accept`"
        );
    }
    let is_complete = ranges.iter().all(|range| range.backup.is_some());
    let text = if ranges.is_empty() { "no scrub has found damage there" } else { "" };
    settings.print(&Mended { ranges }, text);
    require!(
        is_complete,
        Invalid,
        "no backup is known to have the right data of some ranges. Name one with --from and \
         --range, and add --force if it differs from the checksums"
    );
    Ok(())
}

struct Mending<'a> {
    options: &'a Mend,
    disk: &'a Disk,
    index: &'a Index<'a>,
    /// The backups to try, in this order.
    backups: Vec<&'a Backup>,
    job: &'a Job,
    scrub: Scrub,
    ranges: Vec<MendedRange>,
}

impl Mending<'_> {
    /// The disk in a backup. It may have been renamed since, or have lost its lineage.
    fn layout_in(&self, backup: &Backup) -> Result<Option<Layout>> {
        let (contents, lineage) = (backup.contents(self.index), self.disk.lineage()?);
        let all = contents.manifest()?.disks;
        let has_lineage = |stored: &&Stored| stored.lineage.is_some() && stored.lineage == lineage;
        let is_named =
            |stored: &&Stored| lunfs_paths::series::is_same(&stored.path, &self.disk.shown());
        // A name may have been reused. Without --range, the checksums decide.
        let is_open = self.options.force || self.options.range.is_empty();
        let is_other_disk =
            |stored: &&Stored| stored.lineage.is_some() && lineage.is_some() && !is_open;
        let is_only = self.options.from.is_some() && all.len() == 1 && is_open;
        let found = all.iter().filter(|stored| {
            has_lineage(stored) || is_named(stored) && !is_other_disk(stored) || is_only
        });
        let found = found.max_by_key(|stored| (has_lineage(stored), is_named(stored)));
        found.map(|stored| contents.layout(stored)).transpose()
    }

    /// The disk in the backup of `--from`. The ranges must lie within it and within `size`.
    fn named_layout(&self, size: u64) -> Result<Layout> {
        assert!(self.options.from.is_some(), "only a named backup is written without a checksum");
        let layout = self.layout_in(self.backups[0])?.context(
            "the backup lacks this disk; nothing was done. If the disk in it is the right one, add \
             --force",
        )?;
        layout.ensure_whole()?;
        let end = size.min(layout.node.size);
        let fits = self.options.range.iter().all(|range| range.end <= end);
        require!(
            fits,
            Invalid,
            "the disk or its backup ends at {end}, within a range; nothing was done"
        );
        Ok(layout)
    }

    /// A range within one extent. Beyond the end of the backup it has zeroes.
    fn read(&self, layout: &Layout, range: Range<u64>) -> Result<Vec<u8>> {
        // Otherwise zeroes could stand in for the next chunk.
        assert!(range.end <= (range.start / EXTENT + 1) * EXTENT, "{range:?} spans two extents");
        let chunk = match layout.ids.get((range.start / layout.chunk) as usize) {
            Some(id) if *id != zeroes(layout.chunk) => self.index.read(BlobKind::Data, *id)?,
            _ => Vec::new(),
        };
        let mut bytes = chunk.get((range.start % layout.chunk) as usize..).unwrap_or(&[]).to_vec();
        bytes.resize((range.end - range.start) as usize, 0);
        Ok(bytes)
    }

    /// The extents that the ranges of `--range` touch.
    fn named_extents(&self) -> BTreeSet<u64> {
        self.options
            .range
            .iter()
            .flat_map(|range| range.start / EXTENT..range.end.div_ceil(EXTENT))
            .collect()
    }

    /// The parts of the ranges of `--range` that lie within one extent.
    fn parts_in(&self, extent: u64) -> impl Iterator<Item = Range<u64>> {
        let (from, to) = (extent * EXTENT, (extent + 1) * EXTENT);
        let parts =
            self.options.range.iter().map(move |range| range.start.max(from)..range.end.min(to));
        parts.filter(|part| !part.is_empty())
    }

    fn note(&mut self, snapshot: Option<&Snapshot>, ranges: &[Range<u64>], from: Option<&Backup>) {
        self.ranges.extend(ranges.iter().map(|range| MendedRange {
            snapshot: snapshot.map(|snapshot| snapshot.version.name.clone()),
            offset: range.start,
            length: range.end - range.start,
            backup: from.map(|backup| backup.id.to_string()),
        }));
    }

    /// Mends the disk itself by ordinary writes, so no VM may have it.
    fn current_state(&mut self) -> Result<()> {
        self.disk.check(Operation::Rollback)?;
        let file = self.disk.open(OFlags::WRONLY)?;
        let layout = self.named_layout(file.metadata()?.len())?;
        for part in self.named_extents().into_iter().flat_map(|extent| self.parts_in(extent)) {
            self.job.pace.admit(0)?;
            file.write_all_at(&self.read(&layout, part.clone())?, part.start)?;
        }
        file.sync_all()?;
        self.note(None, &self.options.range, Some(self.backups[0]));
        Ok(())
    }

    fn snapshot(&mut self, snapshot: &Snapshot) -> Result<()> {
        let is_found = self.options.range.is_empty();
        if is_found && self.scrub.wanted(snapshot, None)?.is_empty() {
            return Ok(());
        }
        // Zeroing a range that no layer has leaves no entry, so the mend would undo it.
        let written = self.disk.open(OFlags::PATH)?.metadata()?.mtime().cast_unsigned();
        require!(
            self.options.force
                || !has_losses(self.disk)?
                || self.scrub.repaired_ms.is_none_or(|ms| written <= ms / 1000),
            Invalid,
            "{} was written since the repair, and ranges that its guest has zeroed would get their \
             old data back; nothing was done. Restore the disk, or add --force and check its file \
             systems",
            self.disk.shown()
        );
        let result = match is_found {
            true => self.by_checksums(snapshot),
            false => self.by_ranges(snapshot),
        };
        result.and(self.scrub.recheck(self.job, self.options.force && !is_found))
    }

    fn by_checksums(&mut self, snapshot: &Snapshot) -> Result<()> {
        let (mut left, size) = (self.scrub.wanted(snapshot, None)?, snapshot.version.size);
        // A damaged backup must not hide a sound one.
        let skip = |backup: &Backup, why: &anyhow::Error| errln!("{}: {why:#}", backup.id.short());
        for backup in self.backups.clone() {
            if left.iter().all(|(_, sum)| sum.is_none()) {
                break;
            }
            let layout = self.layout_in(backup).inspect_err(|why| skip(backup, why));
            let Ok(Some(layout)) = layout else { continue };
            let mut mended = BTreeSet::new();
            for (extent, sum) in left.iter().filter_map(|(extent, sum)| Some((*extent, (*sum)?))) {
                self.job.pace.admit(0)?;
                match self.read(&layout, extent * EXTENT..size.min((extent + 1) * EXTENT)) {
                    Ok(data) if sum_of(&data) == sum => {
                        self.scrub.mend(snapshot, extent, data)?;
                        mended.insert(extent);
                    }
                    Ok(_) => {}
                    Err(why) => skip(backup, &why),
                }
            }
            left.retain(|(extent, _)| !mended.contains(extent));
            self.note(Some(snapshot), &ranges_of(&mended, size), Some(backup));
        }
        let damaged = left.iter().map(|(extent, _)| *extent).collect();
        self.note(Some(snapshot), &ranges_of(&damaged, size), None);
        Ok(())
    }

    fn by_ranges(&mut self, snapshot: &Snapshot) -> Result<()> {
        let size = snapshot.version.size;
        let mut hold = Hold::new(self.disk, &snapshot.version.name, None, Damage::Accepted)?;
        let layout = self.named_layout(size)?;
        for (extent, sum) in self.scrub.wanted(snapshot, Some(&self.named_extents()))? {
            self.job.pace.admit(0)?;
            let (at, end) = (extent * EXTENT, size.min((extent + 1) * EXTENT));
            let mut data = vec![0; (end - at) as usize];
            if self.parts_in(extent).all(|part| part != (at..end)) {
                hold.read(at, &mut data)?;
            }
            for part in self.parts_in(extent) {
                let within = (part.start - at) as usize..(part.end - at) as usize;
                data[within].copy_from_slice(&self.read(&layout, part)?);
            }
            if !self.options.force && sum.is_some_and(|sum| sum != sum_of(&data)) {
                refuse!(
                    Invalid,
                    "at {at}, the backup differs from the checksum of {}; nothing from there on \
                     was changed. If the checksum was made after the damage, add --force",
                    snapshot.shown()
                );
            }
            self.scrub.mend(snapshot, extent, data)?;
        }
        self.note(Some(snapshot), &self.options.range, Some(self.backups[0]));
        Ok(())
    }
}
