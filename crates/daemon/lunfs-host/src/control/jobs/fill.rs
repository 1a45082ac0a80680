//! Disks that have a source: the requests about them, and the job that shows a fill. The core does
//! the work, and any host resumes it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use lunfs_api::ErrorKind;
use lunfs_api::reply::{Disk, Done, Job, JobKind, JobState};
use lunfs_api::source::{Description, InUse, Needed, Properties, SourceState};
use lunfs_core::{
    DiskSource, FileId, NewFile, NewSource, RunningFill, Source, SourceMode, SourceStatus, Sources,
};
use lunfs_format::xattr::BOOT_XATTR;
use lunfs_rules::disk_state::Operation;
use tokio::task::spawn_local;

use super::{End, Plan};
use crate::control::error::{Outcome, RequestError};
use crate::control::server::Server;
use crate::control::supplier::Suppliers;
use crate::export::serial_attribute;
use crate::observe::attributes::state_of;
use crate::sys::socket::Owner;

const RESUMES: &str = "the disk stays usable, and its next user or `lunfs disk fill` continues";
const COMPLETE: &str = "all its data is on the volume";
/// How long a request waits for its job, and the polling interval.
const START_MAX: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(10);

/// The environment's side of the core's fillers.
pub(in crate::control) struct Fills {
    server: Weak<Server>,
    suppliers: Suppliers,
    /// The IDs of the running jobs.
    jobs: RefCell<BTreeMap<FileId, String>>,
}

impl Fills {
    pub fn new(server: &Weak<Server>, point: &Path) -> Rc<Fills> {
        let (server, suppliers) = (server.clone(), Suppliers::new(point));
        Rc::new(Fills { server, suppliers, jobs: RefCell::default() })
    }
}

impl Sources for Fills {
    fn open(&self, description: &[u8]) -> Rc<dyn Source> {
        self.suppliers.open(description)
    }

    fn observe(&self, RunningFill { disk, description, progress, ended }: RunningFill) {
        let Some(server) = self.server.upgrade() else { return };
        let (path, own) = (server.path_of(disk, &description), Rc::clone(&progress));
        let job = Rc::clone(&server.jobs).follow(plan(path), progress, async move {
            // The filler may wait for the storage, which the end of the mount must not.
            let is_complete = tokio::select! {
                ended = ended => ended == Ok(true),
                () = own.until_cancelled() => false,
            };
            match own.ensure_not_cancelled() {
                _ if is_complete => End::Done(COMPLETE.into()),
                Err(_) if !server.jobs.is_closed.get() => {
                    End::Cancelled("only what is read is fetched, until `lunfs disk fill`".into())
                }
                _ => End::Cancelled(RESUMES.into()),
            }
        });
        let mut jobs = self.jobs.borrow_mut();
        jobs.retain(|_, id| self.server.upgrade().is_some_and(|it| it.jobs.get(id).is_ok()));
        jobs.insert(disk, job.id);
    }
}

fn plan(path: Option<String>) -> Plan {
    Plan { kind: JobKind::Fill, path, keeps_mount_busy: false, if_lost: RESUMES.into() }
}

/// `None`: it is of a later version, or damaged.
pub(in crate::control) fn decode_description(bytes: &[u8]) -> Option<Description> {
    serde_json::from_slice(bytes).ok()
}

fn encode(description: &Description) -> Vec<u8> {
    serde_json::to_vec(description).expect("a description is JSON")
}

impl Server {
    pub(in crate::control) fn serve_sources(&self) {
        spawn_local(self.volume.disks.serve_sources(self.fills.clone()));
    }

    fn path_of(&self, disk: FileId, description: &[u8]) -> Option<String> {
        self.name_of(disk).or_else(|| Some(decode_description(description)?.disk))
    }

    pub(in crate::control) fn sources_in_use(&self, shows_names: bool) -> Vec<InUse> {
        let describe = |source: SourceStatus| InUse {
            path: self.path_of(source.disk, &source.description).filter(|_| shows_names),
            left: source.left,
            is_paused: source.is_paused,
            waited_ms: u64::try_from(source.waited.as_millis()).unwrap_or(u64::MAX),
            fault: source.fault.map(|why| if shows_names { why } else { String::new() }),
            has_changed: source.has_changed,
        };
        self.volume.disks.sources_in_use().into_iter().map(describe).collect()
    }

    pub(in crate::control) async fn create_from_source(
        &self,
        path: &str,
        source: &Description,
        Properties { state, access, serial, is_raw, boot_trace, attributes: more }: Properties,
        owner: Owner,
    ) -> Outcome<Disk> {
        let (dir, name) = self.new_name(path).await?;
        let own = Self::new_disk(&dir, owner);
        let (uid, gid, mode) = access.unwrap_or((own.uid, own.gid, own.mode));
        let trace: Vec<u8> = boot_trace.into_iter().flat_map(u32::to_le_bytes).collect();
        let mut attributes = vec![serial_attribute(serial.as_deref())?];
        attributes.extend((!trace.is_empty()).then_some((BOOT_XATTR, trace)));
        attributes.extend(more.iter().map(|(name, value)| (&name[..], value.clone())));
        let new = NewSource {
            description: &encode(source),
            mode: match state {
                SourceState::Archived => SourceMode::Archived,
                SourceState::Mounted => SourceMode::View,
                SourceState::MountedReadOnly => SourceMode::ReadOnlyView,
                _ => SourceMode::Filling,
            },
            file: NewFile { uid, gid, mode: mode & 0o770, ..own },
            is_raw,
            attributes,
        };
        let made = self.volume.disks.create_from_source(dir.id, &name, new, &*self.fills).await;
        self.sync_and_describe(path, made.map_err(|e| self.with_context(path, e))?).await
    }

    pub(in crate::control) async fn archive_disk(
        &self,
        path: &str,
        snapshot: &str,
        source: &Description,
    ) -> Outcome<Done> {
        let (disk, description) = (self.find_disk(path).await?.id, encode(source));
        self.admit_data(path, disk, Operation::Archive, None).await?;
        let archive =
            self.volume.disks.archive(disk, snapshot.as_bytes(), &description, &*self.fills);
        archive.await?;
        self.sync_disk(disk).await?;
        Ok(Done)
    }

    pub(in crate::control) async fn source_of(&self, path: &str) -> Outcome<Option<Needed>> {
        let found = self.volume.disks.source_of(self.find_disk(path).await?.id).await?;
        Ok(found.map(|DiskSource { record, is_unchanged }| Needed {
            state: state_of(record.mode),
            description: decode_description(&record.description),
            is_unchanged,
        }))
    }

    pub(in crate::control) async fn start_fill(
        &self,
        path: String,
        source: Option<&Description>,
        lifts_rate: bool,
    ) -> Outcome<Job> {
        let (disks, disk) = (&self.volume.disks, self.find_disk(&path).await?.id);
        self.admit(&path, disk, Operation::Use).await?;
        self.disk_names.remember(disk, &path);
        if lifts_rate
            && let Some(DiskSource { record, .. }) = disks.source_of(disk).await?
            && let Some(old) = decode_description(&record.description)
        {
            disks.redescribe(disk, &record, encode(&Description { rate: None, ..old })).await?;
        }
        let (description, began) = (source.map(encode), Instant::now());
        let other = description.as_deref().map(|it| (it, &*self.fills as &dyn Sources));
        let mut is_needed =
            disks.start_fill(disk, other).await.map_err(|e| self.with_context(&path, e))?;
        while is_needed {
            let id = self.fills.jobs.borrow().get(&disk).cloned();
            match id.and_then(|id| self.jobs.get(&id).ok()) {
                Some(job) if job.state == JobState::Running => return Ok(job),
                _ if began.elapsed() > START_MAX => {
                    let why = "the fill does not start; `lunfs status` says why".into();
                    return Err(RequestError::new(ErrorKind::Failed, why));
                }
                _ => tokio::time::sleep(START_POLL).await,
            }
            is_needed = disks.source_of(disk).await?.is_some();
        }
        // The administrator may delete the source next.
        self.sync_disk(disk).await?;
        self.jobs.start(plan(Some(path)), async |_| End::Done(COMPLETE.into()))
    }

    /// Fails unless the disk needs this source afterwards, which it therefore has not released.
    pub(in crate::control) async fn pass_source(
        &self,
        path: &str,
        new: &Description,
    ) -> Outcome<Done> {
        let (disks, disk) = (&self.volume.disks, self.find_disk(path).await?.id);
        if let Some(DiskSource { record, .. }) = disks.source_of(disk).await?
            && decode_description(&record.description).is_some_and(|old| old.origin == new.origin)
        {
            disks.redescribe(disk, &record, encode(new)).await?;
            self.sync_disk(disk).await?;
        }
        match disks.source_of(disk).await? {
            Some(now) if now.record.description == encode(new) => Ok(Done),
            _ => Err(RequestError::new(ErrorKind::Busy, "the disk is being recalled".into())),
        }
    }

    pub(in crate::control) async fn give_up_source(&self, path: &str) -> Outcome<Done> {
        let disk = self.find_disk(path).await?.id;
        self.volume.disks.give_up_source(disk).await.map_err(|e| self.with_context(path, e))?;
        self.sync_disk(disk).await?;
        Ok(Done)
    }
}
