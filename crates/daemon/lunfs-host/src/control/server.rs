//! The control server, on the core thread.

use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_api::reply::{Done, Job, KeysForgotten};
use lunfs_api::watch::{Cursor, Status};
use lunfs_api::{ErrorKind, Request, Response, request};
use lunfs_core::Volume;
use lunfs_rules::disk_state::Operation::{DeleteSnapshot, DiscardSnapshot};
use lunfs_sys::mount_cache::recent_mounts;
use lunfs_sys::run::jobs::SavedJobs;
use lunfs_sys::run::{self, control_socket};
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Mount, Result};
use tokio::sync::{mpsc, oneshot};
use tokio::task;

use super::connections::{Listening, accept, listen};
use super::damaged::Deletion;
use super::error::{Outcome, respond};
use super::jobs::{Fills, Jobs, NewDisk, Transfers};
use super::offload::Doubts;
use super::paths::DiskNames;
use super::watchlist::Pending;
use super::{Reports, group};
use crate::array::{Array, Firmware};
use crate::config::MountConfig;
use crate::export::{ExportOptions, Exports};
use crate::observe::watch::{self, Viewer, Watch};
use crate::sys::socket::Owner;

/// The ways to end a daemon on request.
pub enum Ending {
    /// With `force` even if the mount is busy, after waiting for its users until `deadline`.
    Unmount { force: bool, deadline: Duration },
    /// Another daemon continues.
    Restart { assume_reconnect: bool },
}

/// An unmount request, passed on to the session.
pub struct Unmount {
    /// What the client wants.
    pub ending: Ending,
    /// Receives the response for the client.
    pub reply: oneshot::Sender<Response>,
    /// Resolves once the response was sent, or sending has failed.
    pub delivered: oneshot::Receiver<()>,
}

/// The listening sockets of a mount.
pub struct Control {
    /// Its jobs, which must end before the volume is unmounted.
    pub jobs: Rc<Jobs>,
    /// What the guard and the HA agent have reported.
    pub reports: Rc<Reports>,
    _root: Listening,
    _group: Option<Listening>,
}

pub(super) struct Server {
    pub(super) weak: Weak<Server>,
    pub(super) volume: Rc<Volume>,
    pub(super) config: MountConfig,
    pub(super) mount: Mount,
    pub(super) exports: Rc<Exports>,
    unmounts: mpsc::UnboundedSender<Unmount>,
    pub(super) watch: Rc<Watch>,
    pub(super) reports: Rc<Reports>,
    pub(super) workloads: super::workloads::Reading,
    pub(super) jobs: Rc<Jobs>,
    pub(super) disk_names: DiskNames,
    pub(super) transfers: Transfers,
    pub(super) doubts: Doubts,
    pub(super) fills: Rc<Fills>,
    pub(super) pending: Rc<Pending>,
}

impl Control {
    /// Serves requests for `mount`; must be called inside a `LocalSet`. Unmount requests are
    /// delivered to the returned receiver.
    pub fn start(
        volume: &Rc<Volume>,
        config: MountConfig,
        mount: &Mount,
        exports: &Rc<Exports>,
    ) -> Result<(Control, mpsc::UnboundedReceiver<Unmount>)> {
        let socket = listen(&control_socket(mount.device))?;
        exports
            .follow_mounts(mount)
            .map_err(|e| HostError::io("cannot watch the mount table", e))?;
        let listener = Rc::clone(&socket.listener);
        let (unmounts, receiver) = mpsc::unbounded_channel();
        let (volume, exports) = (Rc::clone(volume), Rc::clone(exports));
        let mount = mount.clone();
        let watch = Watch::start(&volume, &config);
        let identity = volume.superblock().identity.to_string();
        let saved = SavedJobs::new(Path::new(run::jobs::DIRECTORY), &identity, &mount.point);
        let pending = Rc::new(Pending::default());
        let jobs = Jobs::new(saved, Rc::clone(&pending));
        let server = Rc::new_cyclic(|weak| Server {
            weak: weak.clone(),
            fills: Fills::new(weak, &mount.point),
            volume,
            config,
            mount,
            exports,
            unmounts,
            watch,
            reports: Rc::default(),
            workloads: Default::default(),
            jobs: Rc::clone(&jobs),
            disk_names: DiskNames::default(),
            transfers: Transfers::default(),
            doubts: Doubts::default(),
            pending,
        });
        server.follow_merges();
        server.follow_freeing();
        server.serve_sources();
        server.keep_watchlist();
        let group = group::start(&server);
        let reports = Rc::clone(&server.reports);
        let accepting = task::spawn_local(accept(listener, server));
        let _root = Listening { socket, accepting };
        Ok((Control { jobs, reports, _root, _group: group }, receiver))
    }
}

impl Server {
    /// The second value is dropped when the response has been sent.
    pub(super) async fn dispatch(
        &self,
        request: Request,
        owner: Owner,
    ) -> (Response, Option<oneshot::Sender<()>>) {
        // In this order: the mount table has a line for each file export.
        if request.changes_files() && self.is_read_only() {
            let point = self.mount.point.display();
            let why = format!("{point} is mounted read-only; nothing was done");
            return (Response::error(ErrorKind::ReadOnly, why), None);
        }
        let response = match request {
            Request::Info => respond::<request::Info>(self.info().await),
            Request::ForgetKeys => Response::ok::<request::ForgetKeys>(&self.forget_keys()),
            Request::Hosts => respond::<request::Hosts>(self.hosts().await),
            Request::Fence { host, absent } => {
                respond::<request::Fence>(self.fence(&host, absent).await)
            }
            Request::Grow { size } => respond::<request::Grow>(self.grow(size).await),
            Request::StartTrim => respond::<request::StartTrim>(self.start_trim()),
            Request::Upgrade => respond::<request::Upgrade>(self.upgrade().await),
            Request::Locks { path } => respond::<request::Locks>(self.locks(path.as_deref()).await),
            Request::RangeLocks { path } => {
                respond::<request::RangeLocks>(self.range_locks(path.as_deref()).await)
            }
            Request::Counters => Response::ok::<request::Counters>(&watch::counters(&self.volume)),
            Request::Watch { since } => {
                Response::ok::<request::Watch>(&self.status(since, Viewer::Root).await)
            }
            Request::Lease { holds } => Response::ok::<request::Lease>(&self.lease(holds).await),
            Request::Departure { slot, incarnation } => {
                respond::<request::Departure>(self.departure(slot, incarnation).await)
            }
            Request::ReportHa { summary, events, is_running, load } => {
                let agent = lunfs_api::ha::Agent { is_running, is_read: false, summary };
                Response::ok::<request::ReportHa>(&self.report_ha(agent, load, events))
            }
            Request::ReleaseLocks { path } => {
                respond::<request::ReleaseLocks>(self.release_locks(&path).await)
            }
            Request::AnnounceRecords => {
                Response::ok::<request::AnnounceRecords>(&self.announce_records())
            }
            Request::ConfirmSpace { bytes } => {
                respond::<request::ConfirmSpace>(self.confirm_space(bytes).await)
            }
            Request::Sync => respond::<request::Sync>(self.sync().await),
            Request::FindExports { key } => {
                Response::ok::<request::FindExports>(&self.exports.find(&key))
            }
            Request::ExportsOf { path } => {
                respond::<request::ExportsOf>(self.exports_of(&path).await)
            }
            Request::Exports => {
                Response::ok::<request::Exports>(&self.exports.check_and_list().await)
            }
            Request::Disk { path, space } => {
                respond::<request::Disk>(self.disk(&path, space).await)
            }
            Request::Disks { path, after, space, is_brief } => {
                respond::<request::Disks>(self.disks(&path, after, space, is_brief).await)
            }
            Request::CreateDisk { path, size } => {
                respond::<request::CreateDisk>(self.create_disk(&path, size, owner).await)
            }
            Request::AdoptDisk { path, raw } => {
                respond::<request::AdoptDisk>(self.convert_to_disk(&path, raw).await)
            }
            Request::Serial { path, change } => {
                respond::<request::Serial>(self.serial(&path, change.as_deref()).await)
            }
            Request::AnnounceVm { path, occasion, tpm } => {
                respond::<request::AnnounceVm>(self.announce_vm(&path, occasion, tpm).await)
            }
            Request::ShareDisk { path, shared } => {
                respond::<request::ShareDisk>(self.share_disk(&path, shared).await)
            }
            Request::MarkDirectory { path, marked } => {
                respond::<request::MarkDirectory>(self.mark_directory(&path, marked).await)
            }
            Request::ResizeDisk { path, size } => {
                let resized = self.resize_disk(&path, None, size).await;
                respond::<request::ResizeDisk>(resized.map(Option::unwrap_or_default))
            }
            Request::ResizeDiskFrom { path, from, size } => {
                respond::<request::ResizeDiskFrom>(self.resize_disk(&path, Some(from), size).await)
            }
            Request::DirectoryPath { inode } => {
                respond::<request::DirectoryPath>(self.directory_path(inode).await)
            }
            Request::ListenAgain { socket } => {
                respond::<request::ListenAgain>(self.listen_again(&socket).await)
            }
            Request::RenameOriginal { path, name } => {
                respond::<request::RenameOriginal>(self.rename_original(&path, &name).await)
            }
            Request::DeleteOriginal { path, modified } => {
                respond::<request::DeleteOriginal>(self.delete_original(&path, modified).await)
            }
            Request::DeleteDisk { path, is_forced } => {
                let deletion = if is_forced { Deletion::Forced } else { Deletion::Plain };
                respond::<request::DeleteDisk>(self.delete_disk(&path, deletion).await)
            }
            Request::DeleteDiskIfNoSnapshots { path } => {
                respond::<request::DeleteDiskIfNoSnapshots>(
                    self.delete_disk(&path, Deletion::IfNoSnapshots).await,
                )
            }
            Request::CloneDisk { source, snapshot, path, accepts_damage } => respond::<
                request::CloneDisk,
            >(
                self.clone_disk(&source, snapshot.as_deref(), &path, owner, accepts_damage).await,
            ),
            Request::CreateSnapshots { all } => {
                respond::<request::CreateSnapshots>(self.create_snapshots(&all).await)
            }
            Request::Rollback { path, name } => {
                respond::<request::Rollback>(self.roll_back(&path, &name).await)
            }
            Request::DeleteSnapshot { path, name } => respond::<request::DeleteSnapshot>(
                self.delete_snapshot(&path, &name, None, DeleteSnapshot).await,
            ),
            Request::DiscardSnapshot { path, name } => respond::<request::DiscardSnapshot>(
                self.delete_snapshot(&path, &name, None, DiscardSnapshot).await,
            ),
            Request::Check { path, operation, snapshot } => {
                respond::<request::Check>(self.check(&path, &operation, snapshot).await)
            }
            Request::Hold { .. } => Response::error(ErrorKind::Invalid, "it needs a connection"),
            Request::PassSource { path, source } => {
                respond::<request::PassSource>(self.pass_source(&path, &source).await)
            }
            Request::DeleteSnapshotWithId { path, name, id } => {
                let deleted = self.delete_snapshot(&path, &name, Some(&id), DeleteSnapshot).await;
                respond::<request::DeleteSnapshotWithId>(deleted)
            }
            Request::Changes { since_path, since, path, snapshot, from } => {
                respond::<request::Changes>(
                    self.changes(&since_path, &since, &path, snapshot.as_deref(), from).await,
                )
            }
            Request::Map { path, snapshot, from } => {
                respond::<request::Map>(self.map(&path, snapshot, from).await)
            }
            Request::Export {
                protocol,
                path,
                socket,
                read_only,
                snapshot,
                since,
                queues,
                shared,
                raw,
                uid,
                gid,
                mode,
                mount_id,
                incoming,
                managed,
                tpm,
                pid_file,
            } => {
                let order = ExportOptions {
                    protocol,
                    path,
                    snapshot,
                    since,
                    queues,
                    socket: PathBuf::from(decode(&socket)),
                    read_only: read_only || self.is_read_only(),
                    shared,
                    raw,
                    incoming,
                    managed,
                    tpm,
                    pid_file,
                    owner: Owner { uid: uid.unwrap_or(owner.uid), gid: gid.unwrap_or(owner.gid) },
                    mode: mode.unwrap_or(0o600),
                    through: None,
                };
                respond::<request::Export>(self.export(order, mount_id).await)
            }
            Request::StartCreate { path, size, provisioning, offload } => {
                respond::<request::StartCreate>(
                    self.start_creation(NewDisk { path, size, provisioning, offload, owner }, None),
                )
            }
            Request::StartImport { path, size, provisioning, pid } => {
                let order = NewDisk { path, size, provisioning, offload: false, owner };
                respond::<request::StartImport>(self.start_import(order, pid))
            }
            Request::ReportImport { id, report } => {
                respond::<request::ReportImport>(self.report_import(&id, report))
            }
            Request::History { path } => respond::<request::History>(self.history(&path).await),
            Request::SetRole { path, role, unchanged_since, promotes, accepts_damage } => {
                let asked =
                    request::SetRole { path, role, unchanged_since, promotes, accepts_damage };
                respond::<request::SetRole>(self.set_role(asked).await)
            }
            Request::Ancestors { path, snapshot, origin } => {
                respond::<request::Ancestors>(self.ancestors(&path, &snapshot, &origin).await)
            }
            Request::Origins { path, snapshot } => {
                respond::<request::Origins>(self.origins(&path, &snapshot).await)
            }
            Request::Extents { inode, since, from } => {
                respond::<request::Extents>(self.extents(inode, since, from).await)
            }
            Request::StartTransfer { kind, path, fills, repeats, pid } => {
                respond::<request::StartTransfer>(
                    self.start_transfer(kind, path, fills, repeats, pid).await,
                )
            }
            Request::ReportTransfer { id, progress, ending } => respond::<request::ReportTransfer>(
                self.report_transfer(&id, progress, ending).await,
            ),
            Request::FillDisk { id, change } => {
                respond::<request::FillDisk>(self.change_target(&id, change).await)
            }
            Request::Locate { inode, range: (at, len) } => {
                respond::<request::Locate>(self.locate(inode, at, len).await)
            }
            Request::GuestLoad => Response::ok::<request::GuestLoad>(&self.guest_load()),
            Request::SuspendExports { path, limit_ms, assume_reconnect, parks } => {
                let asked = request::SuspendExports { path, limit_ms, assume_reconnect, parks };
                respond::<request::SuspendExports>(self.suspend_exports(&asked).await)
            }
            Request::OfferExports { path, to } => {
                respond::<request::OfferExports>(self.offer_exports(&path, &to).await)
            }
            Request::AdoptExports { path, id, offer } => {
                respond::<request::AdoptExports>(self.adopt_exports(&path, &id, offer).await)
            }
            Request::StartAnchor { path } => {
                respond::<request::StartAnchor>(self.start_anchoring(path).await)
            }
            Request::StartProvision { path, thick } => {
                respond::<request::StartProvision>(self.start_provisioning(path, thick).await)
            }
            Request::StartMerge { path } => {
                respond::<request::StartMerge>(self.start_merge(path).await)
            }
            Request::CreateFromSource { path, source, properties } => {
                let made = self.create_from_source(&path, &source, *properties, owner).await;
                respond::<request::CreateFromSource>(made)
            }
            Request::ArchiveDisk { path, snapshot, source } => {
                respond::<request::ArchiveDisk>(self.archive_disk(&path, &snapshot, &source).await)
            }
            Request::SourceOf { path } => respond::<request::SourceOf>(self.source_of(&path).await),
            Request::StartFill { path, source, lifts_rate } => respond::<request::StartFill>(
                self.start_fill(path, source.as_deref(), lifts_rate).await,
            ),
            Request::GiveUpSource { path } => {
                respond::<request::GiveUpSource>(self.give_up_source(&path).await)
            }
            Request::RecordScrub { summary } => {
                respond::<request::RecordScrub>(self.record_scrub(&summary).await)
            }
            Request::Watchlist { with_disks } => {
                respond::<request::Watchlist>(self.watchlist(with_disks).await)
            }
            Request::ChangeWatchlist { changes } => {
                respond::<request::ChangeWatchlist>(self.change_watchlist(&changes).await)
            }
            Request::AcceptRepair => respond::<request::AcceptRepair>(self.accept_repair().await),
            Request::Mend { path, snapshot, id, offset, data } => {
                respond::<request::Mend>(self.mend(&path, &snapshot, &id, offset, &data).await)
            }
            Request::Jobs => Response::ok::<request::Jobs>(&self.jobs.list()),
            Request::Job { id } => respond::<request::Job>(self.jobs.get(&id)),
            Request::CancelJob { id } => respond::<request::CancelJob>(self.jobs.cancel(&id)),
            Request::Unexport { socket, path, force } => self.unexport(socket, path, force).await,
            Request::Unmount { force, deadline_ms } => {
                let deadline = Duration::from_millis(deadline_ms);
                return self.unmount(Ending::Unmount { force, deadline }).await;
            }
            Request::Restart { assume_reconnect } => {
                return self.unmount(Ending::Restart { assume_reconnect }).await;
            }
        };
        (response, None)
    }

    /// A handle for work that outlives its request.
    pub(super) fn shared(&self) -> Rc<Server> {
        self.weak.upgrade().expect("a request borrows the server")
    }

    pub(super) fn heartbeats(&self) -> u64 {
        self.volume.counters().pulses
    }

    pub(super) async fn status(&self, since: Option<Cursor>, viewer: Viewer<'_>) -> Status {
        let watched = self.watch.reply(since, self.exports.list(), viewer);
        let (status, mut ha) = tokio::join!(watched, self.workloads());
        let (mut jobs, ended) = self.jobs.watched();
        if let Viewer::Member(_) = viewer {
            jobs.iter_mut().for_each(Job::hide_names);
        }
        let holds = self.reports.holds();
        if let (Viewer::Member(_), Some(agent)) = (viewer, &mut ha) {
            agent.summary.hide_errors();
        }
        let sources = self.sources_in_use(matches!(viewer, Viewer::Root));
        let budget = self.volume.data.map_budget();
        let map_cache = Some([budget.used(), budget.limit()]);
        Status { jobs, jobs_ended: Some(ended), holds, ha, sources, map_cache, ..status }
    }

    fn forget_keys(&self) -> KeysForgotten {
        // On SCST, reading them beside a compare-and-write can deadlock the array.
        let is_at_risk = |array: &&Array| {
            array.firmware() == Firmware::Scst
                && array.is_unsound(self.volume.superblock().locking())
        };
        self.config.array.iter().filter(|it| !is_at_risk(it)).for_each(Array::forget_keys);
        KeysForgotten::default()
    }

    async fn sync(&self) -> Outcome<Done> {
        self.volume.sync().await?;
        Ok(Done)
    }

    /// Consults the mount table, since `mount -o remount` does not notify the daemon.
    pub(super) fn is_read_only(&self) -> bool {
        let mounts = recent_mounts().unwrap_or_default();
        let now = mounts.iter().find(|mount| self.mount.is(mount));
        self.config.read_only || now.is_some_and(Mount::is_read_only)
    }

    async fn unmount(&self, ending: Ending) -> (Response, Option<oneshot::Sender<()>>) {
        let (reply, replied) = oneshot::channel();
        let (sent, delivered) = oneshot::channel();
        // If the receiver is gone, the session is already ending and `replied` fails.
        drop(self.unmounts.send(Unmount { ending, reply, delivered }));
        let ending = || Response::error(ErrorKind::Busy, "an unmount is already in progress");
        (replied.await.unwrap_or_else(|_| ending()), Some(sent))
    }
}
