//! `lunfs backup restore` and `lunfs backup mount`.
//!
//! Each disk is filled as `NAME.partial`, with a role that keeps users away. All get their names
//! only when all are complete. An instant or mounted disk has the backup as its source instead.

use std::fs::{self};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_api::reply::JobKind;
use lunfs_api::source::{Origin, Properties, SourceState, StoredDisk};
use lunfs_api::transfer::{Peer, Role, RoleKind, Step, Traits, Version};
use lunfs_host::export::FILE_EXPORTS;
use lunfs_host::sys::text::{decode, encode};
use lunfs_mover::disk::{Disk, LINEAGE_XATTR};
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::pipeline::Piece;
use lunfs_mover::plan::{Delta, TEMPORARY, digest, plan};
use lunfs_mover::room::Room;
use lunfs_mover::target::{self, Target};
use lunfs_mover::traits::{self, Scope};
use lunfs_mover::{instant, pipeline};
use lunfs_restic::format::{BlobKind, Node};
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::Repository;

use crate::catalogue::{self, Backup, DEFINITION, Manifest, NVRAM, Stored, zeroes};
use crate::output;
use crate::pin::{self, Pins};
use crate::settings::Settings;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// The name of a backup, for its last one; or the start of an ID
    backup: String,
    /// A directory on a lunfs volume, or the new name of a single disk [default: the old paths]
    #[arg(long, value_name = "PATH")]
    to: Option<PathBuf>,
    /// Only the disk that had this path or file name; may be repeated
    #[arg(long, value_name = "PATH")]
    file: Vec<PathBuf>,
    /// Write at most this many bytes per second, as in 100M
    #[arg(long, value_name = "SIZE", value_parser = output::rate)]
    rate: Option<u64>,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    no_lock: bool,
    /// Return at once with usable disks, whose data arrives as it is read, and in the background
    #[arg(long)]
    instant: bool,
}

/// The arguments of `mount`.
#[derive(Args)]
pub struct Mount {
    /// The name of a backup, for its last one; or the start of an ID
    backup: String,
    /// A directory on a lunfs volume, or the name of a single disk
    path: PathBuf,
    /// Only the disk that had this path or file name; may be repeated
    #[arg(long, value_name = "PATH")]
    file: Vec<PathBuf>,
    /// Accept writes, which are thrown away with the disk
    #[arg(long)]
    writable: bool,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    no_lock: bool,
}

/// Offers the disks of a backup without copying them.
pub fn mount(
    settings: &Settings,
    Mount { backup, path, file, writable, no_lock }: &Mount,
) -> Result<()> {
    let (backup, to, file) = (backup.clone(), Some(path.clone()), file.clone());
    let state = if *writable { SourceState::Mounted } else { SourceState::MountedReadOnly };
    restore(
        settings,
        &Options { backup, to, file, rate: None, no_lock: *no_lock, instant: true },
        &state,
    )
}

impl Options {
    /// The wanted disks, with their new names.
    fn targets<'m>(&self, manifest: &'m Manifest) -> Result<Vec<(&'m Stored, Disk)>> {
        let old = |disk: &Stored| PathBuf::from(decode(&disk.path));
        for file in &self.file {
            ensure!(
                manifest.disks.iter().any(|it| old(it).ends_with(file)),
                "the backup has no {}",
                encode(file)
            );
        }
        let is_wanted = |it: &&Stored| {
            self.file.is_empty() || self.file.iter().any(|file| old(it).ends_with(file))
        };
        let mut all: Vec<(&Stored, Disk)> = Vec::new();
        for stored in manifest.disks.iter().filter(is_wanted) {
            let new = match (&self.to, old(stored)) {
                (Some(dir), old) if dir.is_dir() => dir.join(old.file_name().unwrap_or_default()),
                (to, old) => to.clone().unwrap_or(old),
            };
            let new = Disk::named(&new).context("--to names a directory on a lunfs volume")?;
            let is_unique = all.iter().all(|(_, other)| other.shown() != new.shown());
            ensure!(is_unique, "two disks would be {}: restore each with --file", new.shown());
            all.push((stored, new));
        }
        Ok(all)
    }
}

/// Restores the disks, and the definition of a domain.
pub fn run(settings: &Settings, options: &Options) -> Result<()> {
    restore(settings, options, &SourceState::Filling)
}

fn restore(settings: &Settings, options: &Options, state: &SourceState) -> Result<()> {
    let repository = &settings.open()?;
    settings.reading(repository, options.no_lock, |lock| {
        let all = catalogue::list(repository)?;
        let (backup, index) = (catalogue::find(&all, &options.backup)?, &Index::load(repository)?);
        let (restore, manifest) =
            (Restore { backup, index, rate: options.rate }, backup.manifest(index)?);
        let (targets, is_kept) = (options.targets(&manifest)?, *state == SourceState::Filling);
        if is_kept {
            restore.warn_of_space(&targets)?;
        }
        let define = || if is_kept { restore.domain(&manifest, &targets) } else { Ok(None) };
        let definition = match options.instant {
            true => restore.attach_all(
                &pins(settings, repository, lock, options.rate)?,
                &targets,
                (state, define),
            )?,
            false => restore.copy_all(&targets, define)?,
        };
        let disks: Vec<String> = targets.iter().map(|(_, new)| new.shown()).collect();
        let line = |(stored, new): &(&Stored, Disk)| {
            let as_of = stored.as_of.and_then(|it| jiff::Timestamp::from_second(it).ok());
            let (disk, time) = (new.shown(), format!("{:.0}", as_of.unwrap_or(backup.time)));
            match (is_kept, options.instant) {
                (false, _) => {
                    format!("{disk} shows the backup of {time}, until `lunfs disk delete`\n")
                }
                (_, true) => format!(
                    "{disk} is usable, as of {time}; `lunfs disk fill {disk}` waits for its data\n"
                ),
                (_, false) => format!("{disk} is restored, as of {time}\n"),
            }
        };
        let mut text: String = targets.iter().map(line).collect();
        text.extend(definition.iter().map(|path| format!("next: virsh define {path}")));
        settings.print(
            &serde_json::json!({ "id": backup.id, "disks": disks, "definition": definition }),
            &text,
        )
    })
}

fn pins<'a>(
    settings: &Settings,
    repository: &'a Repository,
    lock: Option<&'a Held<'a>>,
    rate: Option<u64>,
) -> Result<Pins<'a>> {
    let variables = (!pin::is_configured(repository)).then(|| settings.variables()).transpose()?;
    if variables.is_some() {
        let advice = pin::advice();
        output::warn(&format!(
            "only this machine can read the repository, until it restarts: {advice}"
        ));
    }
    if lock.is_none() {
        output::warn("the backup is not pinned: do not let restic forget it while a disk needs it");
    }
    Ok(Pins { repository, lock, variables, rate })
}

struct Restore<'a> {
    backup: &'a Backup,
    index: &'a Index<'a>,
    rate: Option<u64>,
}

impl Restore<'_> {
    /// Only warns, since a chunk counts as a whole, however little data it has.
    fn warn_of_space(&self, targets: &[(&Stored, Disk)]) -> Result<()> {
        let mut sums = std::collections::BTreeMap::<_, u64>::new();
        for (stored, new) in targets {
            let ((_, ids), zero) = (self.backup.chunks(self.index, stored)?, zeroes(stored.chunk));
            let is_thick = stored.traits.as_ref().is_some_and(|it| it.is_thick);
            let sum = sums.entry(new.mount.device).or_default();
            *sum += ids.iter().filter(|id| is_thick || **id != zero).count() as u64 * stored.chunk;
            if let Err(why) = Room::of(new)?.ensure(*sum) {
                output::warn(&format!("it may not fit: at most, {why}"));
            }
        }
        Ok(())
    }

    /// Returns the result of `define`.
    fn copy_all<T>(
        &self,
        targets: &[(&Stored, Disk)],
        define: impl Fn() -> Result<T>,
    ) -> Result<T> {
        let mut unnamed = Vec::new();
        for (stored, new) in targets {
            if !new.history().is_ok_and(|it| {
                it.role.is_some_and(|it| it.is_complete && it.peer == self.role(stored).peer)
            }) {
                new.ensure_free().context("nothing is overwritten")?;
                unnamed.push((stored, new));
            }
        }
        unnamed.iter().try_for_each(|(stored, new)| self.fill(stored, &new.partial()))?;
        let defined = define()?;
        unnamed.iter().try_for_each(|(_, new)| new.partial().rename(new))?;
        // Last: after a crash before this, the same command finds them by their roles.
        for (stored, new) in targets {
            new.delete_snapshots(|_| true)?;
            new.set_xattr(LINEAGE_XATTR, stored.lineage_for(&new.shown()).map(str::as_bytes))?;
        }
        targets.iter().try_for_each(|(_, new)| new.set_role(None, None))?;
        targets
            .iter()
            .filter_map(|(_, new)| traits::allocate(new, false))
            .for_each(|why| output::warn(&why));
        Ok(defined)
    }

    /// The same for disks with a source. An unchanged one that an earlier run has made stays.
    fn attach_all<T>(
        &self,
        pins: &Pins<'_>,
        targets: &[(&Stored, Disk)],
        (state, define): (&SourceState, impl Fn() -> Result<T>),
    ) -> Result<T> {
        let mut missing = Vec::new();
        for (stored, new) in targets {
            let found =
                new.source().unwrap_or_default().filter(|it| it.is_unchanged && it.state == *state);
            let tree = self.backup.snapshot.tree.to_string();
            let origin = found.and_then(|it| it.description).map(|it| it.origin);
            let is_same = |it: &StoredDisk| it.tree == tree && it.path == stored.path;
            if !matches!(origin, Some(Origin::Backup(it)) if is_same(&it)) {
                new.ensure_free().context("nothing is overwritten")?;
                missing.push((stored, new, self.present(stored)?));
            }
        }
        let defined = define()?;
        for (stored, new, node) in missing {
            let source = pins.add((self.backup, stored), new)?;
            let is_kept = *state == SourceState::Filling;
            let lineage = stored.lineage_for(&new.shown()).filter(|_| is_kept);
            let properties = Properties {
                state: state.clone(),
                access: Some((node.uid, node.gid, node.mode)),
                serial: Some(stored.serial.clone()),
                is_raw: stored.is_raw,
                boot_trace: stored.boot_trace.clone(),
                attributes: Vec::from_iter(lineage.map(|it| (LINEAGE_XATTR.into(), it.into()))),
            };
            instant::create((new, &source), properties, || pins.remove(&source))?;
            if let Some(all) = stored.traits.as_ref().filter(|_| is_kept) {
                traits::apply(all, new, Scope::Other)?;
                new.call(lunfs_api::request::Sync)?;
            }
        }
        Ok(defined)
    }

    /// The entry of a disk whose packs all exist. Otherwise its guest would hang much later.
    fn present(&self, stored: &Stored) -> Result<Node> {
        let ((node, ids), zero) = (self.backup.chunks(self.index, stored)?, zeroes(stored.chunk));
        let lost =
            ids.iter().filter(|id| **id != zero && !self.index.has(BlobKind::Data, **id)).count();
        ensure!(
            lost == 0,
            "{lost} chunks of {} are missing; `restic check` lists all damage",
            stored.path
        );
        Ok(node)
    }

    fn role(&self, stored: &Stored) -> Role {
        let (id, path) = (self.backup.id, &stored.path);
        let peer =
            Peer { id: digest(&format!("{id}{path}")), path: format!("the backup {}", id.short()) };
        Role { kind: RoleKind::Copying, peer: Some(peer), ..Role::default() }
    }

    fn fill(&self, stored: &Stored, partial: &Disk) -> Result<()> {
        let ((node, ids), role) = (self.backup.chunks(self.index, stored)?, self.role(stored));
        let lineage = role.peer.clone().unwrap_or_default().id;
        target::create(partial, &lineage, &role)?;
        let job =
            Job::start(JobKind::Restore, &Disks::Fills(partial, None), &output::mover(self.rate))?;
        let version =
            [Version { name: format!("{TEMPORARY}restore"), created: (0, 0), size: node.size }];
        let fill = || {
            let mut target = Target::new(partial, &job, &lineage)?;
            for delta in plan(&lineage, &version, &version, &target.state()?) {
                self.write(&mut target, &delta, (&ids, stored.chunk))?;
            }
            match &stored.traits {
                Some(all) => traits::apply(all, partial, Scope::Other)?,
                None => {
                    let known =
                        Traits { access: (node.uid, node.gid, node.mode), ..Traits::default() };
                    traits::set_access(&known, partial, Scope::Other)?;
                }
            }
            partial.set_identity(Some(stored.serial.clone()), stored.is_raw)?;
            partial.set_boot_trace(&stored.boot_trace)?;
            target.complete()
        };
        let shown = partial.shown();
        let filled = fill().with_context(|| {
            format!("{shown} is unfinished (the same command resumes it; or delete it)")
        });
        job.end(filled, format!("{shown} is complete")).map(drop)
    }

    fn write(
        &self,
        target: &mut Target<'_>,
        delta: &Delta,
        (ids, chunk): (&[Id], u64),
    ) -> Result<()> {
        let (zero, pace) = (zeroes(chunk), &target.job.pace);
        let chunks = || {
            (0..)
                .map(|it| it * chunk)
                .zip(ids)
                .filter(|(at, id)| *at >= delta.offset && **id != zero)
        };
        pace.begin(Step::Copying, chunks().count() as u64 * chunk);
        target.apply(delta, |to, progress| {
            let write = |(at, id): (u64, &Id)| {
                pace.admit(chunk)?;
                let bytes = self.index.read(BlobKind::Data, *id)?;
                let len = chunk.min(delta.version.size - at);
                ensure!(bytes.len() as u64 == len, "a chunk has another size: use restic");
                let write = || pipeline::write_sparse(&to.file, at, &bytes);
                to.room.spend(Piece { at, len, has_data: true }, write)?;
                pace.advance(chunk, len);
                Ok(at + len)
            };
            pipeline::run(chunks().map(Ok), write, |end| progress.reach(end))
        })
    }

    /// Writes the definition and the UEFI variables beside the first disk, with the new paths.
    fn domain(&self, manifest: &Manifest, targets: &[(&Stored, Disk)]) -> Result<Option<String>> {
        let is_whole = targets.len() == manifest.disks.len();
        let Some((name, (_, first))) =
            manifest.domain.as_ref().filter(|_| is_whole).zip(targets.first())
        else {
            return Ok(None);
        };
        let beside = |end| first.sibling(format!("{}.{end}", name.replace('/', "_"))).shown();
        let mut moves = Vec::new();
        for (old, new) in targets {
            match &old.named {
                Some(named) => moves.push((named.clone(), new.shown())),
                None => output::warn(&format!(
                    "the definition names a socket: export {} there",
                    new.shown()
                )),
            }
        }
        if let Some(old) = &manifest.nvram {
            write_new(&beside("nvram"), &self.backup.file(self.index, NVRAM)?)?;
            moves.push((old.clone(), beside("nvram")));
        }
        let mut xml = String::from_utf8(self.backup.file(self.index, DEFINITION)?)?;
        let quoted =
            |path: &str| path.replace('&', "&amp;").replace('\'', "&apos;").replace('<', "&lt;");
        for (old, new) in moves {
            if !xml.contains(&quoted(&old)) {
                output::warn(&format!("the definition lacks {old}: add {new} to it"));
            }
            for (before, after) in
                [("'", "'"), (">", "<"), (FILE_EXPORTS, "'"), (FILE_EXPORTS, "<")]
            {
                let [old, new] =
                    [&old, &new].map(|path| format!("{before}{}{after}", quoted(path)));
                xml = xml.replace(&old, &new);
            }
        }
        write_new(&beside("xml"), xml.as_bytes()).map(|()| Some(beside("xml")))
    }
}

/// Writes a file, or completes what an earlier run has left of it.
fn write_new(path: &str, bytes: &[u8]) -> Result<()> {
    let mut options = fs::File::options();
    options.read(true).append(true).create(true).mode(0o600);
    let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = options.custom_flags(flags).open(Path::new(&decode(path)))?;
    let mut found = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut found)?;
    let rest = bytes.strip_prefix(&found[..]);
    let rest =
        rest.with_context(|| format!("{path} exists: move it away, and repeat the command"))?;
    file.write_all(rest)
        .and_then(|()| file.sync_all())
        .with_context(|| format!("cannot write {path}"))
}
