//! Keeps the last survey of the disks, and repeats it only while a client asks.
//!
//! Invariant: however many clients ask, one survey runs at a time, for a tenth of the time at most.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::scrub::Finding;
use lunfs_api::transfer::Role;
use lunfs_api::watch::{self, File, LockOwner, Origin, Snapshot};
use lunfs_core::{FileId, Survey, SurveyedFile, Volume};
use lunfs_format::{BLOCK, Holder};
use lunfs_sys::text::encode;
use tokio::time::{Instant, sleep};

use super::Viewer;
use crate::observe::attributes::state_of;

/// The least pause after a survey, absolute and relative to its length.
const PAUSE: Duration = Duration::from_secs(3);
const PAUSE_FACTOR: u32 = 9;
/// Longer paths are cut, so that a deep tree does not take quadratic memory.
const PATH_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Disks {
    last: RefCell<Survey>,
    count: Cell<u64>,
    is_busy: Cell<bool>,
}

impl Disks {
    /// Starts a survey, unless one runs or has just ended.
    pub fn refresh(self: &Rc<Self>, volume: &Rc<Volume>) {
        if self.is_busy.replace(true) {
            return;
        }
        let (disks, volume) = (Rc::clone(self), Rc::clone(volume));
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let survey = volume.survey().await;
            disks.last.replace(survey);
            disks.count.set(disks.count.get() + 1);
            sleep(PAUSE.max(began.elapsed() * PAUSE_FACTOR)).await;
            disks.is_busy.set(false);
        });
    }

    /// The last survey if it came after the first `count`, and the number of all.
    pub fn after(&self, count: u64, viewer: Viewer<'_>) -> (Option<watch::Survey>, u64) {
        let is_new = self.count.get() > count;
        (is_new.then(|| describe(&self.last.borrow(), viewer)), self.count.get())
    }
}

fn describe(survey: &Survey, viewer: Viewer<'_>) -> watch::Survey {
    // The path of each directory, with a final slash, if the viewer may list it and all above.
    let mut paths: Vec<Option<String>> = Vec::new();
    for directory in &survey.directories {
        let path = match directory.parent.map(|parent| paths[parent].as_ref()) {
            None => Some(String::new()),
            Some(Some(above)) if above.len() > PATH_MAX => Some(".../".into()),
            Some(above) => above.map(|above| format!("{above}{}/", name(&directory.name))),
        };
        paths.push(path.filter(|_| viewer.may_list(directory)));
    }
    let visible = survey.files.iter().filter(|file| paths[file.directory].is_some());
    let visible: BTreeSet<FileId> = visible.map(|file| file.id).collect();
    let row = |file: &SurveyedFile| Some(row(paths[file.directory].as_ref()?, file, &visible));
    let files: Vec<File> = survey.files.iter().filter_map(row).collect();
    let hidden = survey.files.len() - files.len();
    watch::Survey { files, hidden, is_truncated: survey.is_truncated }
}

fn row(directory: &str, file: &SurveyedFile, visible: &BTreeSet<FileId>) -> File {
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK as u64);
    let snapshots = file.snapshots.iter().map(|snapshot| Snapshot {
        name: name(&snapshot.name),
        created_ms: snapshot.created.seconds.saturating_mul(1000),
        allocated: bytes(snapshot.blocks),
        is_damaged: false,
    });
    let locked_by = file.locked_by.iter().map(|by| LockOwner {
        host: holder(by.host),
        pid: by.pid,
        is_export: by.is_export,
    });
    let origin = file.origin.as_ref().filter(|(disk, _)| visible.contains(disk));
    File {
        file: id(file.id),
        path: format!("{directory}{}", name(&file.name)),
        is_disk: file.is_disk,
        size: file.size,
        allocated: bytes(file.blocks),
        user: file.user.map(holder),
        locked_by: locked_by.collect(),
        snapshots: snapshots.collect(),
        role: file.role.as_deref().map(|it| Role::decode(it).kind),
        source_state: file.source.map(state_of),
        origin: origin
            .map(|(disk, of)| Origin { file: id(*disk), snapshot: of.as_deref().map(name) }),
    }
}

/// Marks the snapshots in which a scrub has found damage.
pub(super) fn mark_damage(survey: &mut watch::Survey, findings: &[Finding]) {
    for Finding { disk, snapshot: name, .. } in findings {
        let files = survey.files.iter_mut().filter(|file| file.path == *disk);
        let snapshots = files.flat_map(|file| &mut file.snapshots);
        snapshots
            .filter(|snapshot| snapshot.name == *name)
            .for_each(|found| found.is_damaged = true);
    }
}

fn name(bytes: &[u8]) -> String {
    encode(OsStr::from_bytes(bytes))
}

/// As in the list of exports.
fn id(file: FileId) -> String {
    format!("{:x}-{:x}", file.addr.0, file.birth)
}

fn holder(holder: Holder) -> watch::Holder {
    watch::Holder { slot: holder.slot.0, incarnation: holder.incarnation.0 }
}
