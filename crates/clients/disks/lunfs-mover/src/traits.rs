//! What a disk is besides its contents: its owner, time, provisioning, sharing and attributes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobState};
use lunfs_api::transfer::Traits;
use lunfs_api::{Call, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::xattr::{
    CONVERSION_XATTR, IMPORTED_VM_XATTR, IMPORTED_XATTR, SHARED_XATTR, THICK_XATTR,
};
use lunfs_rules::advice;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};

use crate::room::Room;

/// Bytes of attributes that another disk inherits.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// The part of a volume that a routine leaves available: more than `status` warns of.
const LEFT_PERCENT: u64 = 15;
const JOB_POLL: Duration = Duration::from_millis(20);

/// Which attributes and permission bits pass on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All: the disk only changes its place.
    Same,
    /// None that give privileges or admit all users, or by which libvirt and SELinux track a file.
    Other,
}

impl Scope {
    fn includes(self, name: &[u8]) -> bool {
        self == Scope::Same || name.starts_with(b"user.") || name == b"system.posix_acl_access"
    }
}

/// The traits of a disk. A replica has those that it will be promoted with.
pub fn of(disk: &Disk, scope: Scope) -> Result<Traits> {
    let found = disk.handle()?.metadata()?;
    let of_import = [IMPORTED_XATTR, IMPORTED_VM_XATTR, CONVERSION_XATTR].map(Into::into);
    let names = disk.xattr_names()?.into_iter().chain(of_import);
    let (mut attributes, mut bytes) = (Vec::new(), 0);
    for name in names.filter(|name| scope.includes(name)) {
        let Some(value) = disk.xattr(&name)? else { continue };
        bytes += name.len() + value.len();
        attributes
            .extend((scope == Scope::Same || bytes <= ATTRIBUTES_MAX).then_some((name, value)));
    }
    let own = Traits {
        access: (found.uid(), found.gid(), found.mode() & 0o7777),
        modified: modified(disk)?,
        is_thick: disk.xattr(THICK_XATTR)?.is_some(),
        is_shared: disk.xattr(SHARED_XATTR)?.is_some(),
        attributes,
    };
    Ok(match disk.history()?.role.and_then(|role| role.traits) {
        Some(Traits { modified, is_thick, .. }) if scope == Scope::Other => {
            Traits { modified, is_thick, ..own }
        }
        _ => own,
    })
}

/// Gives a disk these traits. A thick one gets its space from [`allocate`].
pub fn apply(traits: &Traits, to: &Disk, scope: Scope) -> Result<()> {
    set_access(traits, to, scope)?;
    set_flag(to, SHARED_XATTR, traits.is_shared)?;
    set_flag(to, THICK_XATTR, traits.is_thick)?;
    set_modified(to, traits.modified)
}

/// Gives a disk only the owner, the permissions and the attributes.
pub fn set_access(
    Traits { access: (uid, gid, mode), attributes, .. }: &Traits,
    to: &Disk,
    scope: Scope,
) -> Result<()> {
    let file = to.handle()?;
    let mode = if scope == Scope::Same { *mode } else { mode & 0o770 };
    std::os::unix::fs::chown(&file, Some(*uid), Some(*gid))
        .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(mode)))
        .with_context(|| format!("cannot set the owner of {}", to.shown()))?;
    // An ACL that the new directory has passed on stays with another disk.
    for name in
        to.xattr_names()?.iter().filter(|name| scope == Scope::Same || name.starts_with(b"user."))
    {
        if attributes.iter().all(|(kept, _)| kept != name) {
            to.set_xattr(name, None)?;
        }
    }
    let mut wanted = attributes.iter().filter(|(name, _)| scope.includes(name));
    wanted.try_for_each(|(name, value)| to.set_xattr(name, Some(value)))
}

pub(crate) fn set_flag(disk: &Disk, name: &[u8], is_set: bool) -> Result<()> {
    disk.set_xattr(name, is_set.then_some(b"1"))
}

pub(crate) fn modified(disk: &Disk) -> Result<(i64, u32)> {
    let found = disk.handle()?.metadata()?;
    Ok((found.mtime(), found.mtime_nsec().try_into()?))
}

pub(crate) fn set_modified(disk: &Disk, time: (i64, u32)) -> Result<()> {
    let (seconds, nanos) = time;
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: seconds, tv_nsec: nanos.min(999_999_999).into() },
    };
    let set = utimensat(CWD, &*disk.handle()?, &times, AtFlags::empty());
    set.with_context(|| format!("cannot set the time of {}", disk.shown()))
}

/// Whether a disk is thick, and has all its space.
pub(crate) fn is_allocated(disk: &Disk) -> Result<bool> {
    let found = disk.call(request::Disk { path: disk.path(), space: false })?;
    Ok(found.thick && found.allocated >= found.size)
}

/// Gives a thick disk its space. With snapshots that takes its size again, so then only if its
/// original `was_allocated`. Returns a warning if it is short: the disk is usable anyway.
pub fn allocate(disk: &Disk, was_allocated: bool) -> Option<String> {
    let describe = || disk.call(request::Disk { path: disk.path(), space: false });
    let allocate = || {
        let found = describe()?;
        if !found.thick {
            return Ok(());
        }
        require!(
            found.snapshots.is_empty() || was_allocated,
            NoSpace,
            "its snapshots hold its space"
        );
        // The deleted snapshots of the transfer hold its data until then.
        run_job(disk, request::StartMerge { path: disk.path() })?;
        let found = describe()?;
        if found.allocated < found.size {
            let before = modified(disk)?;
            Room::of(disk)?.ensure(found.size - found.allocated)?;
            run_job(disk, request::StartProvision { path: disk.path(), thick: true })?;
            // Otherwise a guest has written meanwhile.
            if found.writer.is_none() {
                set_modified(disk, before)?;
            }
        }
        anyhow::Ok(())
    };
    let shown = disk.shown();
    allocate().err().map(|why| {
        format!(
            "it is thick, but short until {provision}: {why:#}",
            provision = advice!("lunfs disk provision {} thick", shown)
        )
    })
}

/// Gives a thick disk the space again that the snapshot of a routine has taken, unless that would
/// leave its volume low on space.
pub fn stay_thick(disk: &Disk) -> Result<()> {
    if disk.xattr(THICK_XATTR)?.is_none() || disk.history()?.role.is_some() {
        return Ok(());
    }
    let found = disk.call(request::Disk { path: disk.path(), space: false })?;
    if found.allocated >= found.size {
        return Ok(());
    }
    let (needed, volume) = (found.size - found.allocated, disk.space()?);
    let left = volume.f_blocks / 100 * LEFT_PERCENT * volume.f_frsize;
    let volume = disk.space_for(needed + left)?;
    require!(
        volume.f_bavail * volume.f_frsize >= needed + left,
        NoSpace,
        "its size again would leave less than {LEFT_PERCENT} % of the volume"
    );
    let before = modified(disk)?;
    run_job(disk, request::StartProvision { path: disk.path(), thick: true })?;
    // Otherwise a guest has written meanwhile.
    if found.writer.is_none() { set_modified(disk, before) } else { Ok(()) }
}

/// Like [`stay_thick`], once a routine has deleted its older snapshot. Returns a warning if the
/// disk stays short.
pub fn become_thick(disk: &Disk) -> Option<String> {
    let after_merge = |_| {
        // The deleted snapshot holds its space until then.
        run_job(disk, request::StartMerge { path: disk.path() })?;
        stay_thick(disk)
    };
    let why = stay_thick(disk).or_else(after_merge).err()?;
    Some(format!(
        "{} is thick, but short, since the snapshot for the next run has its space: {why:#}",
        disk.shown()
    ))
}

pub(crate) fn run_job(disk: &Disk, start: impl Call<Reply = Job>) -> Result<()> {
    let mut job = disk.call(start)?;
    while !job.has_ended() {
        std::thread::sleep(JOB_POLL);
        job = disk.call(request::Job { id: job.id })?;
    }
    require!(job.state == JobState::Done, Failed, "{}", job.result.unwrap_or_default());
    Ok(())
}
