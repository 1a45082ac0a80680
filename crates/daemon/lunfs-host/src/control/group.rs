//! The second control socket, on which members of the group `lunfs` may query a mount.
//!
//! It is `/run/lunfs-group/<major>-<minor>.sock`, with mode 0660, so the kernel decides who
//! connects. `/run/lunfs` stays closed: a user who could open it could lock it and block all
//! daemons. There is no such socket if the group did not exist when the volume was mounted.
//!
//! Invariants:
//! - A request does no more to the volume than `ls -l` does, which may take the lock of an inode
//!   from another host. It counts no snapshot's space, which would pause the disk's VM for longer.
//! - A reply contains no ID of the volume, with which metadata could be forged, and no name that
//!   the caller could not list through the mount.
//! - Members have connections of their own, and a bounded share of the core thread (pace.rs).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::reply::{DiskBatch, Export, Job};
use lunfs_api::watch::{Cursor, Status};
use lunfs_api::watchlist::Watchlist;
use lunfs_api::{ErrorKind, Failure, Request, Response, request};
use lunfs_core::{AclKind, Attr, Kind, Result, SurveyedDirectory};
use lunfs_sys::run::{GROUP, group_socket};
use lunfs_sys::text::decode;
use serde_json::Value;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task;

use super::connections::{Listening, accept_one, read_request, reject, write_response};
use super::error::{Outcome, respond};
use super::keepalive;
use super::listing::Detail;
use super::pace::Pace;
use super::permission::{Caller, Permissions, READ, SEARCH};
use super::server::Server;
use crate::observe::watch::Viewer;
use crate::sys::socket::{Bound, Owner};

/// Concurrent connections of all members, and of one user.
const CALLERS_MAX: usize = 32;
const CALLERS_PER_USER_MAX: usize = 8;
/// The least time between two connections.
const CONNECTION_PAUSE: Duration = Duration::from_millis(2);
/// The pause after a request that reads all slots, up to 32 MiB, from the LUN.
const SCAN_PAUSE: Duration = Duration::from_millis(100);

/// Serves the group, if it exists. A failure is only logged: root can still control the mount.
pub(super) fn start(server: &Rc<Server>) -> Option<Listening> {
    // Not through NSS: a directory server that hangs would stop this thread's heartbeats. If the
    // file cannot be read, only root gets access.
    let groups = std::fs::read("/etc/group").ok()?;
    let gid = gid_in(&String::from_utf8_lossy(&groups))?;
    let path = group_socket(server.mount.device);
    match Bound::for_group(&path, gid).and_then(Bound::listen) {
        Ok(socket) => {
            let accepting = accept(Rc::clone(&socket.listener), Rc::clone(server));
            Some(Listening { socket, accepting: task::spawn_local(accepting) })
        }
        Err(e) => {
            let path = path.display();
            tracing::warn!(event = "control", "only root can query the mount: {path}: {e}");
            None
        }
    }
}

/// The ID of the group in the text of `/etc/group`.
fn gid_in(groups: &str) -> Option<u32> {
    let line = groups.lines().find(|line| line.split(':').next() == Some(GROUP))?;
    line.split(':').nth(2)?.parse().ok().filter(|gid| *gid != u32::MAX)
}

/// What all members share.
struct Limits {
    pace: Pace,
    /// Held while the array is queried, over threads that heartbeats need too.
    array: Mutex<()>,
}

async fn accept(listener: Rc<UnixListener>, server: Rc<Server>) {
    let limits = Rc::new(Limits { pace: Pace::new(), array: Mutex::default() });
    let (pace, users) = (&limits.pace, Rc::default());
    loop {
        // Clients wait in the kernel's backlog meanwhile, at no cost to the daemon.
        pace.wait().await;
        let stream = accept_one(&listener).await;
        pace.pause(CONNECTION_PAUSE);
        let Ok(peer) = stream.peer_cred() else { continue };
        let Some(connected) = Connected::admit(&users, peer.uid()) else {
            reject(&stream, "too many clients of the group are connected; try again in a moment");
            continue;
        };
        let (server, limits) = (Rc::clone(&server), Rc::clone(&limits));
        task::spawn_local(async move {
            let _connected = connected;
            if let Err(e) = limits.pace.metered(serve(stream, &server, &limits)).await {
                tracing::debug!(event = "control", "a client disconnected: {e}");
            }
        });
    }
}

/// An entry in the list of connected users, removed on drop.
struct Connected(Rc<RefCell<Vec<u32>>>, u32);

impl Connected {
    fn admit(users: &Rc<RefCell<Vec<u32>>>, uid: u32) -> Option<Connected> {
        let mut all = users.borrow_mut();
        let own = all.iter().filter(|user| **user == uid).count();
        (all.len() < CALLERS_MAX && own < CALLERS_PER_USER_MAX).then(|| {
            all.push(uid);
            Connected(Rc::clone(users), uid)
        })
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut all = self.0.borrow_mut();
        if let Some(at) = all.iter().position(|user| *user == self.1) {
            all.swap_remove(at);
        }
    }
}

async fn serve(mut stream: UnixStream, server: &Server, limits: &Limits) -> io::Result<()> {
    let caller = Caller::of(&stream)?;
    let (request, dialect) = read_request(&mut stream).await?;
    let response = match request {
        Ok(request) => {
            if matches!(request, Request::Info | Request::Hosts | Request::RangeLocks { .. }) {
                limits.pace.pause(SCAN_PAUSE);
            }
            let _array = match request {
                Request::Info => Some(limits.array.lock().await),
                _ => None,
            };
            let work = server.answer_member(request, &caller);
            keepalive::during(&stream, dialect, || server.heartbeats(), work).await
        }
        Err(invalid) => Response::Error(invalid),
    };
    let superblock = server.volume.superblock();
    let secrets = [superblock.volume, superblock.identity].map(|id| id.to_string());
    write_response(&mut stream, without_secrets(response, &secrets)).await
}

/// Works on any response, so that a new key or error message cannot reveal a secret either.
fn without_secrets(response: Response, secrets: &[String]) -> Response {
    fn in_text(text: String, secrets: &[String]) -> String {
        secrets.iter().fold(text, |text, secret| text.replace(secret, "(hidden)"))
    }
    fn in_value(value: &mut Value, secrets: &[String]) {
        match value {
            Value::String(text) if secrets.contains(text) => *value = Value::Null,
            Value::String(text) => *text = in_text(std::mem::take(text), secrets),
            Value::Array(all) => all.iter_mut().for_each(|value| in_value(value, secrets)),
            Value::Object(all) => all.values_mut().for_each(|value| in_value(value, secrets)),
            _ => {}
        }
    }
    let in_failure = |why: Failure| Failure { message: in_text(why.message, secrets), ..why };
    match response {
        Response::Ok(mut value) => {
            in_value(&mut value, secrets);
            Response::Ok(value)
        }
        Response::Error(why) => Response::Error(in_failure(why)),
        Response::Refused(why) => Response::Refused(in_failure(why)),
    }
}

/// Hides the disks of jobs and chains. The names of expectations are public.
fn without_files(mut list: Watchlist) -> Watchlist {
    list.failed.iter_mut().for_each(|job| (job.path, job.result) = (None, None));
    list.disks.iter_mut().for_each(|disk| disk.path = None);
    list
}

fn directory_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl Server {
    async fn answer_member(&self, request: Request, caller: &Caller) -> Response {
        if !request.is_open_to_group() {
            return Response::refused(ErrorKind::Denied, "only root may do this; nothing was done");
        }
        match request {
            Request::Exports => Response::ok::<request::Exports>(&self.exports_for(caller).await),
            Request::Watch { since } => {
                Response::ok::<request::Watch>(&self.watch_for(caller, since).await)
            }
            Request::Disks { path, after, .. } => {
                respond::<request::Disks>(self.disks_for(caller, &path, after).await)
            }
            Request::Disk { path, .. } => self.disk_for(caller, &path).await,
            Request::Jobs => {
                Response::ok::<request::Jobs>(&self.jobs_for(caller, self.jobs.list()).await)
            }
            Request::Job { id } => respond::<request::Job>(self.job_for(caller, &id).await),
            Request::Watchlist { with_disks } => {
                respond::<request::Watchlist>(self.watchlist(with_disks).await.map(without_files))
            }
            nameless => self.dispatch(nameless, Owner { uid: caller.uid, gid: caller.gid }).await.0,
        }
    }

    async fn disk_for(&self, caller: &Caller, path: &str) -> Response {
        respond::<request::Disk>(match self.find_as(caller, path, SEARCH).await {
            Ok(Some(disk)) => self.describe_disk(path, disk, Detail::Group).await,
            Ok(None) => {
                let why = format!("{}: permission denied", self.display_path(path));
                return Response::refused(ErrorKind::Denied, why);
            }
            Err(e) => Err(e.into()),
        })
    }

    /// The exports, each with its path only if the caller can list all directories above it.
    async fn exports_for(&self, caller: &Caller) -> Vec<Export> {
        let mut exports = self.exports.check_and_list().await;
        for export in &mut exports {
            let dir = directory_of(export.path.as_deref().unwrap_or_default());
            if !self.may_list_down_to(caller, dir).await {
                (export.path, export.settings) = (None, None);
            }
        }
        exports
    }

    /// Like `exports_for`, for jobs.
    async fn jobs_for(&self, caller: &Caller, mut jobs: Vec<Job>) -> Vec<Job> {
        let mut visible = BTreeMap::new();
        for job in &mut jobs {
            let dir = self.jobs.path_of(&job.id).map(|path| directory_of(&path).to_owned());
            if let Some(dir) = dir.as_ref().filter(|dir| !visible.contains_key(*dir)) {
                visible.insert(dir.clone(), self.may_list_down_to(caller, dir).await);
            }
            if !dir.is_some_and(|dir| visible[&dir]) {
                job.hide_names();
            }
        }
        jobs
    }

    async fn job_for(&self, caller: &Caller, id: &str) -> Outcome<Job> {
        Ok(self.jobs_for(caller, vec![self.jobs.get(id)?]).await.remove(0))
    }

    async fn may_list_down_to(&self, caller: &Caller, dir: &str) -> bool {
        // Without a lease, the lookup would wait.
        !self.volume.is_lease_expired()
            && matches!(self.readable_dir(caller, dir, READ | SEARCH).await, Ok(Some(_)))
    }

    /// Reading ACLs may take locks. The stored mode grants no more than an ACL does.
    async fn watch_for(&self, caller: &Caller, since: Option<Cursor>) -> Status {
        let (point, user) = (self.mount.point.clone(), caller.clone());
        let can_reach = since.is_some()
            && task::spawn_blocking(move || user.can_reach(&point)).await.unwrap_or(false);
        let may_list = |&SurveyedDirectory { uid, gid, mode, .. }: &SurveyedDirectory| {
            can_reach && caller.may(READ | SEARCH, &Permissions { uid, gid, mode, acl: None })
        };
        self.status(since, Viewer::Member(&may_list)).await
    }

    async fn disks_for(&self, caller: &Caller, path: &str, after: u64) -> Outcome<DiskBatch> {
        let Some(dir) = self.readable_dir(caller, path, SEARCH).await.transpose() else {
            return Ok(DiskBatch { denied: Some(true), ..DiskBatch::default() });
        };
        self.disks_in(path, dir.map(|dir| dir.id), after, Detail::Group).await
    }

    /// Like `find_as`, for a directory that the caller must be able to list.
    async fn readable_dir(&self, caller: &Caller, path: &str, above: u32) -> Result<Option<Attr>> {
        let Some(dir) = self.find_as(caller, path, above).await? else { return Ok(None) };
        Ok(self.permits(caller, &dir, READ | SEARCH).await?.then_some(dir))
    }

    /// Walks a path. `None`: the caller cannot reach the mount point, or lacks the permissions
    /// `above` on a directory on the way. The result is used as it is: a second walk could end
    /// elsewhere.
    async fn find_as(&self, caller: &Caller, path: &str, above: u32) -> Result<Option<Attr>> {
        // On another thread, since the file systems above the mount point may hang.
        let (point, user) = (self.mount.point.clone(), caller.clone());
        if !task::spawn_blocking(move || user.can_reach(&point)).await.unwrap_or(false) {
            return Ok(None);
        }
        let mut file = self.volume.files.getattr(self.volume.root()).await?;
        for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
            if !self.permits(caller, &file, above).await? {
                return Ok(None);
            }
            let found = self.volume.dirs.lookup(file.id, decode(name).as_bytes()).await;
            file = found.map_err(|e| self.lookup_error(path, name, e))?;
        }
        Ok(Some(file))
    }

    async fn permits(&self, caller: &Caller, file: &Attr, wanted: u32) -> Result<bool> {
        let acl = match self.volume.files.get_acl(file.id, AclKind::Access).await {
            Err(e) if e.kind == Kind::NoAttribute => None,
            acl => Some(acl?),
        };
        let Attr { uid, gid, mode, .. } = *file;
        Ok(caller.may(wanted, &Permissions { uid, gid, mode, acl }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_exact_name_with_a_valid_id_is_the_group() {
        for (groups, gid) in [
            ("root:x:0:\nlunfs:x:117:nagios,ann\n", Some(117)),
            ("lunfs-admins:x:5:\nusers:x:100:lunfs\n#lunfs:x:6:\n", None),
            ("lunfs:x::\n", None),
            ("lunfs:x:4294967295:\n", None),
            ("", None),
        ] {
            assert_eq!(gid_in(groups), gid, "{groups}");
        }
    }

    #[test]
    fn secrets_are_removed_wherever_they_stand() {
        let hide = |response| without_secrets(response, &["12-ab".into()]);
        assert_eq!(
            hide(Response::Ok(json!([{ "volume": "12-ab", "why": ["not 12-ab"], "n": 1 }]))),
            Response::Ok(json!([{ "volume": null, "why": ["not (hidden)"], "n": 1 }]))
        );
        let error = |why| Response::error(ErrorKind::Io, why);
        assert_eq!(hide(error("of 12-ab")), error("of (hidden)"));
    }

    #[test]
    fn one_user_cannot_take_all_connections() {
        let users = Rc::default();
        let admit_all = |uid| std::iter::from_fn(|| Connected::admit(&users, uid)).collect();
        let mut held: Vec<Vec<Connected>> = (0..5).map(admit_all).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [8, 8, 8, 8, 0]);
        held.remove(0);
        assert_eq!(admit_all(4).len(), 8);
    }
}
