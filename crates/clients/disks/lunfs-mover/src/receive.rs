//! Applies streams to replicas.
//!
//! Invariant: a replica's current state holds nothing that none of its snapshots has, other than
//! the first part of the next one. So it may be discarded.

mod input;

use std::io::{BufReader, Read};

use anyhow::{Context, Result};
use lunfs_api::transfer::{Role, RoleKind, Traits, TransferStep};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_format::xattr::{LINEAGE_XATTR, SHARED_XATTR};
use lunfs_rules::disk_state::Operation;

use crate::eviction::{self, Contender};
use crate::job::{Job, Options, Summary};
use crate::plan::{Delta, REPLICATED, State, TEMPORARY, id_of};
use crate::promotion::{ensure_newest, ensure_replica, locked_replica, promote};
use crate::scrub::{self, Scrub, is_damage, patches};
use crate::stream::{Begin, Change, Reader, Trailer};
use crate::target::{self, Target, current_of, state_of};
use crate::traits::{self, Scope};
use crate::{pairs, pipeline, points, snapshots};

pub use self::input::Input;

/// What a replica has, or its unfinished first copy. Nothing, if neither exists.
pub fn state(to: &Disk) -> Result<State> {
    let disk = if to.exists()? { to.clone() } else { to.partial() };
    if !disk.exists()? {
        return Ok(State::default());
    }
    let history = disk.history()?;
    let state = disk.lineage()?.map(|lineage| state_of(&lineage, &history)).unwrap_or_default();
    Ok(State { damaged: patches::wanted(&disk)?, ..state })
}

/// Where a stream goes.
pub struct ReceiveRequest<'a> {
    /// The replica.
    pub to: &'a Disk,
    /// Promote it to the stream's last version.
    pub promotes: bool,
    /// Accept a full stream of another disk, whose replica it is from then on.
    pub has_new_source: bool,
    /// The stream's snapshot stands for the replica only once it is part of a recovery point.
    pub awaits_point: bool,
}

/// Applies a stream to a replica, which a full stream creates.
pub fn receive(
    order: &ReceiveRequest<'_>,
    from: BufReader<Input>,
    options: &Options,
) -> Result<Summary> {
    let ReceiveRequest { to, promotes, .. } = *order;
    let mut stream = Reader::new(from)?;
    let first = stream.begin()?;
    let is_new = !to.exists()?;
    let disk = if is_new { to.partial() } else { to.clone() };
    let first = first.context("the stream is empty")?;
    if !disk.exists()? && (first.base.is_some() || first.offset > 0) {
        refuse!(
            Invalid,
            "{} does not exist, and the stream only has changes: send all of it first",
            to.shown()
        );
    }
    if is_new {
        let role = Role { kind: RoleKind::Replica, ..Role::default() };
        target::create(&disk, &first.lineage, &role)?;
    }
    ensure_replica(&disk)?;
    let job = Contender::Stream.start(&disk, options)?;
    let mut last = String::new();
    let all = || {
        let is_stalled = stream.input().get_mut().follow(&job.pace);
        let _watch = eviction::watch(&disk, &job, is_stalled)?;
        let mut target = locked_replica(&disk, &job)?;
        admit(&mut target, &first, order)?;
        // The last stream may have been killed right after its snapshot.
        job.warn(scrub::adopt(&disk)?);
        let mut next = Some(first);
        while let Some(begin) = next.take() {
            last.clone_from(&begin.version.name);
            let trailer = apply(&mut target, begin.clone(), &mut stream)?;
            job.warn(scrub::adopt(&disk)?);
            take_traits(&target, begin)?;
            next = trailer.next;
        }
        drop(delete_earlier_states(&target));
        target.release().and_then(|()| if is_new { disk.rename(to) } else { Ok(()) })?;
        warn_of_damage(to, &job);
        Ok(())
    };
    let done = all();
    let done = job.end(done, format!("{} is received", to.shown())).with_context(|| {
        let left = match is_new {
            false => "its snapshots are intact".into(),
            true if delete_if_empty(&disk).unwrap_or(false) => "nothing was done".into(),
            true => format!("resume with `lunfs send --for`, or delete {}", disk.shown()),
        };
        format!("cannot receive {} ({left})", to.shown())
    });
    let summary = done?;
    if promotes && summary.snapshots == 0 && !last.starts_with(TEMPORARY) {
        ensure_newest(to, &last)?;
    }
    if !promotes {
        return Ok(summary);
    }
    promote(to, Some(&last), false)?;
    Ok(Summary { warning: traits::allocate(to, false).or(summary.warning), ..summary })
}

/// The stream is applied, so a failure to ask is no reason to fail.
fn warn_of_damage(replica: &Disk, job: &Job) {
    if replica.check_data(Operation::Promote, None).is_err_and(|why| is_damage(&why)) {
        job.warn(scrub::publish_damage(&replica.mount));
        job.warn(Some(format!(
            "{} has known damage (`lunfs status`). `send --for` brings those ranges again, as far \
             as the original has them. After a repair, then run `lunfs scrub --accept`",
            replica.shown()
        )));
    }
}

/// Deletes an unfinished first copy, unless it has data from which a stream could resume.
fn delete_if_empty(partial: &Disk) -> Result<bool> {
    // Not the state of its final name, which another disk may have taken.
    let is_empty = state(partial)?.is_empty();
    if is_empty {
        partial.delete()?;
    }
    Ok(is_empty)
}

/// Checks the sender of a stream, and notes all that must precede its data.
fn admit(target: &mut Target<'_>, first: &Begin, order: &ReceiveRequest<'_>) -> Result<()> {
    let is_whole = first.base.is_none() && first.offset == 0;
    if order.has_new_source && first.lineage != target.lineage && is_whole {
        change_lineage(target, &first.lineage)?;
    }
    ensure_same_lineage(target, &first.lineage)?;
    let disk = &target.disk;
    let history = disk.history()?;
    let current = current_of(&target.lineage, &history);
    // A sender of 0.6.0 claims nothing.
    if let Some(claim) = first.claim {
        if !order.has_new_source {
            pairs::admit(disk, claim, current.is_some() && current == first.base.as_ref())?;
        }
        // Before the data: after a crash in between, an outdated site could overwrite that.
        pairs::follow(disk, claim)?;
    }
    // A head from before a demotion, or before a user's own stream, no longer counts.
    let standing = current.map_or("", |version| &version.name);
    if order.awaits_point && (!standing.starts_with(REPLICATED) || points::head(disk)?.is_none()) {
        // Before the data: after a crash in between, one disk would pass for its whole VM.
        points::set_heads(std::slice::from_ref(disk), standing)?;
    }
    Ok(())
}

fn ensure_same_lineage(target: &Target<'_>, lineage: &str) -> Result<()> {
    require!(
        lineage == target.lineage,
        Invalid,
        "the stream is of another disk. If that is a second disk of this name, give it another \
         replica. Only if it has replaced the original, send all of it with --new-source"
    );
    Ok(())
}

fn change_lineage(target: &mut Target<'_>, lineage: &str) -> Result<()> {
    let history = target.disk.history()?;
    let current = current_of(&target.lineage, &history).map(|version| id_of(lineage, version));
    // `disk fill --give-up` changes the contents of snapshots, and with them only the lineage.
    let inherited =
        history.versions.iter().map(|version| id_of(lineage, version)[..10].into()).collect();
    // First, so that a part of the old source's version is never resumed. After a crash in
    // between, a promotion must name its snapshot.
    target.set_role(&Role {
        current,
        pending: None,
        inherited,
        ..history.role.unwrap_or_default()
    })?;
    target.lineage = lineage.into();
    target.disk.set_xattr(LINEAGE_XATTR, Some(lineage.as_bytes()))
}

/// Deletes the snapshots that earlier streams of a current state have left.
fn delete_earlier_states(target: &Target<'_>) -> Result<()> {
    let history = target.disk.history()?;
    let current = current_of(&target.lineage, &history).context("it has no snapshot")?;
    snapshots::discard(&target.disk, |version| {
        version.name.starts_with(TEMPORARY) && version.created < current.created
    })
}

fn apply(target: &mut Target<'_>, begin: Begin, stream: &mut Reader<impl Read>) -> Result<Trailer> {
    let is_patch = begin.is_supplement();
    let Begin { lineage, version, base, offset, space, .. } = begin;
    let (job, pace) = (target.job, &target.job.pace);
    ensure_same_lineage(target, &lineage)?;
    if target.state()?.versions.contains(&id_of(&lineage, &version)) {
        match is_patch.then(|| Scrub::open(&target.disk.mount)) {
            Some(Ok(scrub)) => {
                patches::apply(scrub, &target.disk, &version, stream.changes(), target.job)?;
                return stream.trailer(&version);
            }
            Some(Err(why)) => target.job.warn(Some(format!("it was not mended: {why:#}"))),
            None => {}
        }
        stream.changes().try_for_each(|change| change?.checked().map(drop))?;
        return stream.trailer(&version);
    }
    target.ensure_room(|_| Ok(space))?;
    pace.begin(TransferStep::Copying, version.size);
    let (mut reached, mut trailer) = (0, Trailer::default());
    target.apply(&Delta { version: version.clone(), base, offset }, |to, progress| {
        let admit = |change: &Change| pace.admit(change.piece.data());
        let write = |change: Change| {
            let write = || pipeline::write(&to.file, change.piece, change.checked()?, to.is_zeroed);
            to.room.spend(change.piece, write)?;
            Ok(change.piece)
        };
        pipeline::run_paced(stream.changes(), admit, write, |piece| {
            pace.advance(piece.end() - std::mem::replace(&mut reached, piece.end()), piece.data());
            progress.reach(piece.end())
        })?;
        // Before the snapshot: if the stream broke or this process were killed in between, no later
        // stream would bring its checksums and findings.
        trailer = stream.trailer(&version)?;
        let checksums = std::mem::take(&mut trailer.checksums);
        job.warn(scrub::stage(to.disk, &version, checksums)?);
        Ok(())
    })?;
    Ok(trailer)
}

/// Gives a replica what came with its last version. It stays thin until its promotion.
fn take_traits(
    target: &Target<'_>,
    Begin { version, serial, is_raw, traits, .. }: Begin,
) -> Result<()> {
    let (disk, history) = (&target.disk, target.disk.history()?);
    if current_of(&target.lineage, &history) != Some(&version) {
        return Ok(());
    }
    if disk.serial()? != serial || disk.is_raw()? != is_raw {
        disk.set_identity(Some(serial), is_raw)?;
    }
    let Some((new, role)) = traits.zip(history.role) else { return Ok(()) };
    // Users have other numbers on some sites, so an owner that was set here stays.
    let closed = |(uid, gid, mode): (u32, u32, u32)| (uid, gid, mode & 0o770);
    let now = closed(traits::of(disk, Scope::Other)?.access);
    let is_untouched = role
        .traits
        .as_ref()
        .map_or(matches!(now, (0, _, 0o600)), |last| closed(last.access) == now);
    if is_untouched || now == closed(new.access) {
        traits::set_access(&new, disk, Scope::Other)?;
    }
    traits::set_flag(disk, SHARED_XATTR, new.is_shared)?;
    target.set_role(&Role { traits: Some(Traits { attributes: Vec::new(), ..new }), ..role })
}
