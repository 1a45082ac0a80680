//! The problems of exports: their states, and lines of the lists that have no export.

use lunfs_api::reply::{Export, ExportState};
use lunfs_rules::advice;
use lunfs_rules::vm_files::is_medium;

use crate::facts::{Disagreements, Facts};
use crate::problem::{Level, Problem};

/// Examines the exports of a mount.
pub fn examine(facts: &Facts) -> Vec<Problem> {
    if !facts.has_checked_exports() {
        return Vec::new();
    }
    let states = facts.exports.iter().filter_map(of_state);
    let others = [of_unserved(&facts.unserved), of_pages(facts)].into_iter().flatten();
    states.chain(of_lists(&facts.lists)).chain(others).collect()
}

fn of_pages(facts: &Facts) -> Option<Problem> {
    let is_needed = facts.exports.iter().any(|export| export.needs_huge_pages);
    (is_needed && facts.lacks_shared_huge_pages).then(|| {
        Level::Warning.problem(
            "small_pages",
            "VMs on vhost-user-blk get no huge pages, so their memory is slower",
            "run `cp /usr/share/lunfs/libvirt/huge-pages.conf /etc/tmpfiles.d; systemd-tmpfiles \
             --create huge-pages.conf`, and restart or migrate those VMs",
        )
    })
}

/// The problem of domains that wait at sockets.
pub fn of_unserved_sockets(sockets: &[String]) -> Option<Problem> {
    let advice = "mount its volume, or finish the move of its disk. Otherwise restart the VM, or \
                  run `lunfs export vhost-user-blk DISK --socket SOCKET --owner QEMU_USER \
                  --managed --format raw`";
    let what = format!("a VM waits, since nothing is exported at {}", sockets.join(", "));
    (!sockets.is_empty()).then(|| Level::Critical.problem("socket_unserved", what, advice))
}

fn of_unserved(paths: &[String]) -> Option<Problem> {
    (!paths.is_empty()).then(|| Problem {
        level: Level::Critical,
        code: "export_unserved",
        subject: String::new(),
        what: format!("no daemon serves {}", paths.join(", ")),
        advice: "the log says why. `lunfs restart DIR` tries again; otherwise stop the VM, and \
                 run `lunfs unexport --force FILE`"
            .into(),
    })
}

fn of_state(export: &Export) -> Option<Problem> {
    let socket = &export.socket;
    let again = format!(
        "stop its clients, run {unexport}, and export it again",
        unexport = advice!("lunfs unexport {}", socket)
    );
    let (level, code, what, advice) = match export.state.as_ref()? {
        ExportState::Ok => return None,
        // A drain renames the original of a medium under its readers.
        ExportState::Moved if export.path.as_ref().is_some_and(|path| is_medium(path.as_ref())) => {
            return None;
        }
        ExportState::Moved => (
            Level::Warning,
            "export_moved",
            "serves a file that has another name now",
            format!("rename it back, or {again}"),
        ),
        ExportState::Replaced => (
            Level::Critical,
            "export_replaced",
            "serves the file that had this name before, and refuses new clients",
            format!("rename that file back, or {again}"),
        ),
        ExportState::Deleted => (
            Level::Critical,
            "export_deleted",
            "serves a deleted file, and refuses new clients",
            format!(
                "its data ends with the export: copy it from within a running VM, then run \
                 {unexport}",
                unexport = advice!("lunfs unexport {}", socket)
            ),
        ),
        ExportState::SnapshotDeleted => {
            (Level::Warning, "export_deleted", "needs a snapshot that was deleted", again)
        }
        ExportState::AwaitsReader => (
            Level::Critical,
            "export_locked",
            "refuses clients while a reader has locked its file",
            "stop that reader, which `lunfs locks DIR FILE` names; a VM then reconnects".into(),
        ),
        ExportState::GuestWaits => (
            Level::Critical,
            "guest_waits",
            "has a guest whose requests wait, as when another export's client has the disk",
            "the log says why: stop one of the two VMs, free space if the volume is full, or \
             repeat an unfinished `lunfs disk move`"
                .into(),
        ),
        ExportState::GuestRefused if export.loop_device.is_some() => (
            Level::Critical,
            "guest_refused",
            "has a loop device that gets I/O errors, since its cache may not match the disk",
            "unmount the device, which `lunfs export list` names, and run `lunfs detach FILE`"
                .into(),
        ),
        ExportState::GuestRefused => (
            Level::Critical,
            "guest_refused",
            "has a guest whose memory does not match the disk after a migration or a crash",
            "stop that VM; the log says why. If the source still exists, it may continue".into(),
        ),
        ExportState::SocketLost => (
            Level::Critical,
            "export_socket_lost",
            "has lost its socket, so no client can connect or reconnect",
            format!("run `lunfs export all` if it is listed; otherwise {again}"),
        ),
        ExportState::WriteProtected => (
            if export.clients > 0 { Level::Critical } else { Level::Warning },
            "export_write_protected",
            "refuses writes, since its mount has become read-only",
            "remount it with `rw`".into(),
        ),
        ExportState::NoKeeper => (
            Level::Warning,
            "export_no_keeper",
            "would not survive a crash or restart of its daemon",
            "the log says why no keeper starts; the daemon keeps trying".into(),
        ),
        ExportState::ClientGone => (
            Level::Warning,
            "export_client_gone",
            "has a loop device that would not survive a crash or restart of its daemon",
            "unmount the device, remove it with `lunfs detach FILE`, and make a new one with \
             `lunfs attach FILE --loop`"
                .into(),
        ),
        ExportState::Unknown | ExportState::Other(_) => (
            Level::Unknown,
            "export_unchecked",
            "could not be checked",
            "try again; if it stays so, read the log".into(),
        ),
    };
    let of = export.path.as_ref().map(|path| format!(" of {path}")).unwrap_or_default();
    Some(level.problem(code, format!("the export{of} at {socket} {what}"), advice).about(socket))
}

fn of_lists(Disagreements { missing, differing }: &Disagreements) -> Vec<Problem> {
    let missing = (!missing.is_empty()).then(|| Problem {
        level: Level::Warning,
        code: "export_missing",
        subject: String::new(),
        what: format!("listed, but not exported: {}", missing.join(", ")),
        advice: "run `lunfs export all`, which says why a line fails; or remove the line".into(),
    });
    let differing = (!differing.is_empty()).then(|| Problem {
        level: Level::Warning,
        code: "export_differs",
        subject: String::new(),
        what: format!("listed with other options than it is exported: {}", differing.join(", ")),
        advice: "stop its clients, and run `lunfs export all`".into(),
    });
    missing.into_iter().chain(differing).collect()
}
