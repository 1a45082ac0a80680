//! Compares a line of the lists with the export that runs at its socket.

use std::os::unix::fs::MetadataExt as _;

use lunfs_api::reply::Export;
use lunfs_cli::name::DiskAt;
use lunfs_client::{control, location};
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::Mount;

use super::Single;

impl Single {
    /// Whether an export of `mount` serves the file of this line. Accesses a mount only if the path
    /// as written does not match.
    pub(super) fn is_served_by(&self, mount: &Mount, export: &Export) -> bool {
        // Other users may not see the path, or be unable to resolve it.
        let Some(served) = &export.path else { return true };
        let DiskAt { disk, snapshot } = &self.common().path;
        let at = snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
        let is_named =
            |on: &Mount, path: &str| on.device == mount.device && *served == format!("{path}{at}");
        let around = control::containing_mount(disk).ok().flatten();
        let written =
            around.and_then(|on| location::path_on(&on, disk).ok().map(|path| (on, path)));
        if written.is_some_and(|(on, path)| is_named(&on, &path)) {
            return true;
        }
        // A file that cannot be found counts as not exported, which is reported and ends no export.
        let Ok(Resolved { mount: on, inside: path }) = resolve::file(disk) else { return false };
        let stats = std::fs::metadata(disk).ok().filter(|_| on.device == mount.device);
        let inode = stats.map(|stats| stats.ino());
        let settings = export.settings.as_ref();
        is_named(&on, &path)
            || settings.is_some_and(|running| {
                Some(running.inode) == inode && running.snapshot == *snapshot
            })
    }

    /// The options in which the line differs from the export of its file.
    pub(super) fn differences(&self, mount: &Mount, export: &Export) -> Vec<&'static str> {
        let line = self.common();
        let (protocol, since, queues) = match self {
            Single::File { .. } => ("file", None, None),
            Single::Nbd { since, .. } => ("nbd", since.as_ref(), None),
            Single::VhostUserBlk { queues, .. } => ("vhost-user-blk", None, queues.map(u32::from)),
        };
        let through = control::containing_mount(&line.path.disk).ok().flatten();
        let is_forced =
            line.path.snapshot.is_some() || through.iter().chain([mount]).any(Mount::is_read_only);
        let mut all = vec![
            ("the protocol", export.protocol != protocol),
            ("--read-only", export.read_only != line.read_only && !(is_forced && export.read_only)),
            ("--shared", export.shared != line.shared),
        ];
        let access = line.access.resolve();
        all.push(("an unknown --owner or --group", access.is_err()));
        if let (Some(running), Ok(access)) = (&export.settings, access) {
            all.extend([
                ("--since", running.since.as_ref() != since),
                ("--queues", running.queues != queues),
                ("--format", running.raw != line.format.is_some()),
                // What was set by hand, where the line is silent, is no difference.
                ("--owner", access.uid.is_some_and(|uid| uid != running.uid)),
                ("--group", access.gid.is_some_and(|gid| gid != running.gid)),
                ("--mode", access.mode.is_some_and(|mode| running.mode != format!("{mode:04o}"))),
            ]);
        }
        all.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
    }
}
