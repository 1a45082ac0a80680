//! The options of `-o`: the generic ones of mount(8), and our own for `/etc/fstab`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_cli::name;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::size::Size;
use lunfs_client::{control, location};
use lunfs_format::Holder;
use lunfs_rules::rejoin::ATTEMPTS_DEFAULT;
use lunfs_sys::Mount;
use rustix::mount::MountFlags;

use crate::commands::daemon;

/// Option name, flags set, flags cleared.
const FLAGS: &[(&str, MountFlags, MountFlags)] = &{
    const NONE: MountFlags = MountFlags::empty();
    [
        ("defaults", NONE, NONE),
        ("ro", MountFlags::RDONLY, NONE),
        ("rw", NONE, MountFlags::RDONLY),
        ("nosuid", MountFlags::NOSUID, NONE),
        ("suid", NONE, MountFlags::NOSUID),
        ("nodev", MountFlags::NODEV, NONE),
        ("dev", NONE, MountFlags::NODEV),
        // mount(8) before 2.39 passes neither `suid` nor `dev` on, and libfuse's helper adds both.
        ("allow-suid", NONE, MountFlags::NOSUID),
        ("allow-dev", NONE, MountFlags::NODEV),
        ("noexec", MountFlags::NOEXEC, NONE),
        ("exec", NONE, MountFlags::NOEXEC),
        ("nosymfollow", MountFlags::NOSYMFOLLOW, NONE),
        ("symfollow", NONE, MountFlags::NOSYMFOLLOW),
        ("noatime", MountFlags::NOATIME, NONE),
        ("atime", NONE, MountFlags::NOATIME),
        ("nodiratime", MountFlags::NODIRATIME, NONE),
        ("diratime", NONE, MountFlags::NODIRATIME),
        ("relatime", MountFlags::RELATIME, NONE),
        ("norelatime", NONE, MountFlags::RELATIME),
        ("strictatime", MountFlags::STRICTATIME, NONE),
        ("nostrictatime", NONE, MountFlags::STRICTATIME),
        ("lazytime", MountFlags::LAZYTIME, NONE),
        ("nolazytime", NONE, MountFlags::LAZYTIME),
        ("silent", MountFlags::SILENT, NONE),
        ("loud", NONE, MountFlags::SILENT),
        ("async", NONE, NONE),
    ]
};

/// Options meant for mount(8) itself, and fixed options of every lunfs mount, which mount(8) passes
/// back from the mount table.
const IGNORED: &[&str] = &[
    "auto",
    "noauto",
    "nofail",
    "_netdev",
    "allow_other",
    "default_permissions",
    "user_id=0",
    "group_id=0",
];

/// SELinux labels, passed to the kernel unchanged.
const LABELS: &[&str] = &["context=", "fscontext=", "defcontext=", "rootcontext="];

/// Options of one mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Flags to set.
    pub flags: MountFlags,
    /// Flags to clear on a remount.
    cleared: MountFlags,
    /// Labels, as given.
    pub labels: Vec<String>,
    /// Change an existing mount.
    pub is_remount: bool,
    /// The options that stand for flags of `lunfs mount`.
    pub host: Option<String>,
    pub log: Option<PathBuf>,
    pub gone: Vec<Holder>,
    pub nonempty: bool,
    pub copy: bool,
    pub allow_unsafe_locking: bool,
    /// Freed space goes back to the storage without `lunfs trim`.
    pub discards: bool,
    /// Disks that flush often get a flush log.
    pub flush_logs: bool,
    /// Bytes for cached maps.
    pub map_cache: Option<u64>,
    /// How often a fenced host tries to mount again.
    pub rejoin: u32,
}

impl MountOptions {
    /// Reads one or more lists. Later options win.
    pub fn parse<'a>(lists: impl IntoIterator<Item = &'a String>) -> Result<MountOptions> {
        let none = MountFlags::empty();
        let mut options = MountOptions {
            flags: none,
            cleared: none,
            labels: Vec::new(),
            is_remount: false,
            host: None,
            log: None,
            gone: Vec::new(),
            nonempty: false,
            copy: false,
            allow_unsafe_locking: false,
            discards: true,
            flush_logs: true,
            map_cache: None,
            rejoin: ATTEMPTS_DEFAULT,
        };
        for option in lists.into_iter().flat_map(|list| split(list)) {
            options.add(option)?;
        }
        if !options.is_remount {
            // Root on any machine, or whoever has made a copy, may have put such files there.
            options.flags |= (MountFlags::NOSUID | MountFlags::NODEV) - options.cleared;
        }
        Ok(options)
    }

    fn add(&mut self, option: &str) -> Result<()> {
        let value = |key| option.strip_prefix(key).map(|value: &str| value.trim_matches('"'));
        let invalid = || format!("the mount option {option:?} is invalid; nothing was done");
        if let Some((_, set, cleared)) = FLAGS.iter().find(|(name, ..)| *name == option) {
            self.flags = (self.flags - *cleared) | *set;
            self.cleared = (self.cleared - *set) | *cleared;
        } else if option == "remount" {
            self.is_remount = true;
        } else if option == "nonempty" {
            self.nonempty = true;
        } else if matches!(option, "discard" | "nodiscard") {
            self.discards = option == "discard";
        } else if matches!(option, "flush-logs" | "no-flush-logs") {
            self.flush_logs = option == "flush-logs";
        } else if option == "offload" {
            // It has no effect, but a line of fstab may have it.
        } else if let Some(size) = value("map-cache=") {
            let size = size.parse().ok().map(|Size(bytes)| bytes).filter(|bytes| *bytes >= 1 << 20);
            self.map_cache =
                Some(size.with_context(|| format!("{}: it needs a size from 1M on", invalid()))?);
        } else if let Some(attempts) = value("rejoin=") {
            self.rejoin = attempts.parse().with_context(invalid)?;
        } else if option == "copy" {
            self.copy = true;
        } else if option == "allow-unsafe-locking" {
            self.allow_unsafe_locking = true;
        } else if let Some(host) = value("host=") {
            self.host = Some(name::host(host).with_context(invalid)?);
        } else if let Some(holder) = value("gone=") {
            self.gone.push(name::holder(holder).with_context(invalid)?);
        } else if let Some(log) = value("log=") {
            require!(log.starts_with('/'), Invalid, "{}: it needs an absolute path", invalid());
            self.log = Some(log.into());
        } else if LABELS.iter().any(|label| option.starts_with(label)) {
            self.labels.push(option.to_owned());
        } else if !(option.is_empty()
            || IGNORED.contains(&option)
            || option.starts_with("x-")
            || option.starts_with("comment="))
        {
            let known: Vec<&str> = FLAGS.iter().map(|(name, ..)| *name).collect();
            refuse!(
                Invalid,
                "the mount option {option:?} is not known; nothing was done. Known options: \
                 host=, log=, gone=, nonempty, copy, allow-unsafe-locking, nodiscard, \
                 no-flush-logs, map-cache=, rejoin=, remount, {}",
                known.join(", ")
            );
        }
        Ok(())
    }
}

/// Splits at commas outside quotes.
fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

/// Changes the options of an existing mount. Unspecified options are preserved.
pub fn remount(mount: &Mount, options: &MountOptions) -> Result<()> {
    if !options.labels.is_empty() {
        refuse!(Unsupported, "labels cannot be changed while it is mounted; nothing was done");
    }
    let info = || location::call(mount, request::Info);
    if !options.discards && info()?.mount.unmap_unit.is_some() {
        refuse!(Unsupported, "nodiscard cannot be set while it is mounted; nothing was done");
    }
    if !options.flush_logs && info()?.mount.blocks_in_flush_logs.is_some() {
        refuse!(Unsupported, "no-flush-logs cannot be set while it is mounted; nothing was done");
    }
    if let Some(wanted) = options.map_cache
        && location::call(mount, request::Watch { since: None })?
            .map_cache
            .is_some_and(|[_, now]| now != wanted)
    {
        refuse!(Unsupported, "map-cache cannot be changed while it is mounted; nothing was done");
    }
    let now = mount.flags();
    // The atime modes are mutually exclusive.
    let times = MountFlags::NOATIME | MountFlags::RELATIME | MountFlags::STRICTATIME;
    let kept = if options.flags.intersects(times) { now - times } else { now };
    let flags = (kept - options.cleared) | options.flags;
    if flags.contains(MountFlags::RDONLY) && !mount.is_read_only() {
        ensure_no_writer(mount)?;
    }
    let point: &Path = &mount.point;
    let apply = |flags| {
        rustix::mount::mount_remount(point, flags, "")
            .with_context(|| format!("cannot remount {}; nothing was done", point.display()))
    };
    apply(flags)?;
    // If this query fails, the flag is wrong, but a daemon with --read-only still refuses changes.
    if options.cleared.contains(MountFlags::RDONLY)
        && location::whole_mount(mount).point == point
        && location::call(mount, request::Info).is_ok_and(|info| info.mount.read_only)
    {
        apply(now)?;
        refuse!(
            ReadOnly,
            "it was mounted with --read-only, or with `ro` before its volume was upgraded; nothing \
             was done: unmount it, and mount it again"
        );
    }
    Ok(())
}

/// The kernel refuses a read-only remount while a process writes, but knows no exports and jobs.
fn ensure_no_writer(mount: &Mount) -> Result<()> {
    let exports = list_of(control::call(mount, request::Exports), "exports")?;
    let exports = exports.iter().filter(|export| export.clients > 0 && !export.read_only);
    let mut writers: Vec<String> =
        exports.map(|export| format!("a client of {}", export.socket)).collect();
    let jobs = list_of(control::call(mount, request::Jobs), "jobs")?;
    let jobs = jobs.iter().filter(|job| !job.has_ended() && !job.kind.resumes());
    writers.extend(jobs.map(ToString::to_string));
    let (point, all) = (mount.point.display(), writers.join(", "));
    require!(writers.is_empty(), Busy, "{point} is being written by {all}; nothing was done");
    Ok(())
}

/// A daemon's list of exports or jobs. It has none if it is dead.
fn list_of<T>(reply: lunfs_sys::Result<Vec<T>>, what: &str) -> Result<Vec<T>> {
    match reply {
        Ok(list) => Ok(list),
        Err(e) if daemon::is_gone(&e) => Ok(Vec::new()),
        Err(e) => {
            refuse!(Busy, "{}; nothing was done, since {what} may be writing", e.full_message())
        }
    }
}

#[cfg(test)]
mod tests {
    use lunfs_api::{ErrorKind, Failure};
    use lunfs_sys::HostError;
    use rustix::io::Errno;

    use super::*;

    fn parsed(list: &str) -> Result<MountOptions> {
        MountOptions::parse(&[list.to_owned()])
    }

    #[test]
    fn last_conflicting_option_wins() {
        let options = parsed("nosuid,nodev,ro,noexec,suid,rw,x-systemd.automount,_netdev").unwrap();
        assert_eq!(options.flags, MountFlags::NODEV | MountFlags::NOEXEC);
        assert_eq!(options.cleared, MountFlags::NOSUID | MountFlags::RDONLY);
        assert_eq!(parsed("defaults").unwrap().flags, MountFlags::NOSUID | MountFlags::NODEV);
        assert_eq!(parsed("remount").unwrap().flags, MountFlags::empty());
    }

    #[test]
    fn unknown_option_is_refused_by_name() {
        for unknown in ["sync", "nosiud", "user", "uid=7"] {
            let message = parsed(&format!("nodev,{unknown}")).unwrap_err().to_string();
            assert!(
                message.contains(&format!("{unknown:?} is not known; nothing was done")),
                "{message}"
            );
        }
    }

    #[test]
    fn flags_of_the_command_have_options() {
        let options = parsed("host=\"a,b\",ro,log=/var/log/a,gone=1/2,nonempty").unwrap();
        assert_eq!((options.host.as_deref(), options.gone.len()), (Some("a,b"), 1));
        assert_eq!(options.log, Some("/var/log/a".into()));
        assert!(options.nonempty && !options.copy);
        for invalid in ["host=", "gone=1", "log=here"] {
            assert!(parsed(invalid).unwrap_err().to_string().contains("is invalid"), "{invalid}");
        }
    }

    /// A daemon with too many clients seemed to have no exports, so the remount cut off its VMs.
    #[test]
    fn only_a_dead_daemon_has_no_writers_without_saying_so() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, "refused"));
        for (error, has_none) in [
            (HostError::io("no listener", Errno::CONNREFUSED), true),
            (HostError::io("no socket", Errno::NOENT), true),
            (reply(ErrorKind::Failed), false),
            (HostError::timeout("no response"), false),
            (HostError::io("no descriptor", Errno::MFILE), false),
        ] {
            let message = error.full_message();
            assert_eq!(list_of::<()>(Err(error), "exports").is_ok(), has_none, "{message}");
        }
    }

    #[test]
    fn a_label_may_have_commas() {
        let label = "context=\"system_u:object_r:virt_image_t:s0:c1,c2\"";
        let options = parsed(&format!("nosuid,{label},nodev")).unwrap();
        assert_eq!(options.labels, [label]);
        assert_eq!(options.flags, MountFlags::NOSUID | MountFlags::NODEV);
    }
}
