//! Drives the core's `DamageMonitor`, and reports what it knows.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::event::{DamageChange, Event};
use lunfs_api::watch::Damage;
use lunfs_core::{DamageMonitor, DamagedPath, ShownDamage, SurveyedDirectory, Volume};
use lunfs_format::Part;
use lunfs_sys::text::encode;
use tokio::time::{sleep, timeout};

use super::hooks;

/// How long a request waits for suspect blocks to be examined, and its polling interval.
const CATCH_UP: Duration = Duration::from_millis(800);
const POLL: Duration = Duration::from_millis(10);

/// Whether a viewer may see the names in a directory.
type MayList<'a> = &'a dyn Fn(&SurveyedDirectory) -> bool;

/// Reports each block that is found or gone, until the mount ends.
pub async fn watch(volume: Rc<Volume>, monitor: Rc<DamageMonitor>) {
    let mut known: BTreeMap<u64, Damage> = BTreeMap::new();
    while volume.stopped().is_none() {
        monitor.review().await;
        let all = list(&monitor, &|_| true).into_iter().rev();
        let now: BTreeMap<u64, Damage> = all.map(|damage| (damage.block, damage)).collect();
        known.values().filter(|it| !now.contains_key(&it.block)).for_each(report_gone);
        now.values().filter(|it| !known.contains_key(&it.block)).for_each(report_found);
        known = now;
        monitor.wait().await;
    }
}

/// Waits briefly for damage that an operation has just met.
pub async fn catch_up(monitor: &DamageMonitor) {
    let caught_up = async {
        while monitor.is_behind() {
            sleep(POLL).await;
        }
    };
    drop(timeout(CATCH_UP, caught_up).await);
}

/// Each damaged block, once for each path.
pub fn list(monitor: &DamageMonitor, may_list: MayList<'_>) -> Vec<Damage> {
    monitor.list().iter().flat_map(|shown| rows(shown, may_list)).collect()
}

fn rows(ShownDamage { damage, paths }: &ShownDamage, may_list: MayList<'_>) -> Vec<Damage> {
    let (part, owner) = match damage.part {
        Part::Lock => ("lock", "unknown"),
        Part::Inode => ("inode", "unknown"),
        Part::Node => ("node", "unknown"),
        Part::FlushLog => (Damage::FLUSH_LOG, "unknown"),
        Part::FlushLogSpace => (Damage::FLUSH_LOG_SPACE, "unknown"),
        Part::Group if lunfs_format::SUPERBLOCK_COPIES.contains(&damage.block) => {
            ("superblock", "volume")
        }
        Part::Group => ("group", "volume"),
    };
    let row = |owner: &str, path| Damage {
        block: damage.block.0,
        part: part.into(),
        owner: owner.into(),
        path,
    };
    let named = |path: &DamagedPath| {
        let owner = if path.is_directory { "directory" } else { "file" };
        row(owner, path.directories.iter().all(may_list).then(|| text(path)))
    };
    if paths.is_empty() { vec![row(owner, None)] } else { paths.iter().map(named).collect() }
}

fn text(path: &DamagedPath) -> String {
    let names = path.directories.iter().skip(1).map(|it| &it.name).chain([&path.name]);
    names.map(|name| encode(OsStr::from_bytes(name))).collect::<Vec<_>>().join("/")
}

fn report_found(damage: &Damage) {
    let shown = damage.path.as_ref().map(|path| format!("/{path}"));
    let message = format!("{}: {}", damage.describe(shown.as_deref()), damage.advice());
    let (Damage { block, part, path, .. }, state) = (damage, "found");
    tracing::error!(event = "damage", state, block, part, path, "{message}");
    offer(state, damage, &message);
}

fn report_gone(damage: &Damage) {
    let message = "the damaged block is valid again, or its file was deleted";
    let (Damage { block, part, path, .. }, state) = (damage, "gone");
    tracing::info!(event = "damage", state, block, part, path, "{message}");
    offer(state, damage, message);
}

fn offer(state: &str, damage: &Damage, message: &str) {
    let Damage { block, part, path, .. } = damage.clone();
    hooks::offer(Event::Damage(DamageChange { state: state.into(), block, part, path }), message);
}
