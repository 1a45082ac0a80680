//! The state of HA on a mount whose agent does not report, for `status`, the metrics and the page.
//!
//! The daemon asks `lunfs ha status`, so its clients need neither root nor the mount, and wait for
//! no storage. One reading runs at a time.

use std::cell::{Cell, RefCell};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_api::ha::{Agent, Problem, Summary};
use lunfs_core::Kind;
use lunfs_core::env::Instant;
use lunfs_sys::boottime;
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, spawn_local};

use super::server::Server;

const TABLE: &str = ".lunfs/ha/table";
/// A reading is reused for this long.
const VALID: Duration = Duration::from_secs(2);
/// How long clients wait for one. Those of the metrics give up after 3 s.
const WAIT: Duration = Duration::from_millis(1500);

/// The last reading, and the one in progress.
#[derive(Default)]
pub(super) struct Reading {
    /// `None`: the volume has no workloads.
    summary: RefCell<Option<Summary>>,
    valid_until: Cell<Instant>,
    began: Cell<Option<Instant>>,
    ended: Notify,
}

fn unreadable(why: &str) -> Summary {
    let problem = Problem {
        code: "ha_unreadable".into(),
        is_critical: false,
        what: format!("the state of the workloads is unknown: {why}"),
        advice: "run `lunfs ha status`".into(),
    };
    Summary { problems: vec![problem], ..Summary::default() }
}

fn ask_program(point: &Path) -> Summary {
    // Not by its path: an upgrade may have replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lunfs").args(["ha", "status", "--json", "--volume"]).arg(point);
    match command.current_dir("/").stdin(Stdio::null()).output() {
        Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            unreadable(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default())
        }),
        Err(error) => unreadable(&error.to_string()),
    }
}

impl Server {
    /// What the agent has just reported, or else what the volume says.
    pub(super) async fn workloads(&self) -> Option<Agent> {
        let reported = self.reports.agent();
        let can_read = !self.config.read_only && rustix::process::geteuid().is_root();
        if !can_read || reported.as_ref().is_some_and(|(_, is_fresh)| *is_fresh) {
            return reported.map(|(agent, _)| agent);
        }
        let (reading, agent) = (&self.workloads, reported.map(|(agent, _)| agent));
        let ended = reading.ended.notified();
        if reading.began.get().is_none() && boottime() >= reading.valid_until.get() {
            self.start_reading();
        }
        if let Some(began) = reading.began.get() {
            drop(tokio::time::timeout(WAIT.saturating_sub(boottime().since(began)), ended).await);
        }
        let Some(summary) = reading.summary.borrow().clone() else { return agent };
        Some(Agent { is_running: agent.is_some_and(|it| it.is_running), is_read: true, summary })
    }

    /// In a task, since an operation on the volume must not be cancelled.
    fn start_reading(&self) {
        let Some(server) = self.weak.upgrade() else { return };
        self.workloads.began.set(Some(boottime()));
        spawn_local(async move {
            let (reading, point) = (&server.workloads, server.mount.point.clone());
            let mut summary = None;
            // Without a lock: watching a volume without HA must disturb no other host.
            let may_have_table = match server.volume.survey_path(TABLE).await {
                Ok(exists) => exists,
                // The status of a mount that has stopped or is closing says so itself.
                Err(e) => !matches!(e.kind, Kind::Stopped | Kind::TooLarge),
            };
            if may_have_table {
                reading.summary.replace(Some(unreadable("the volume answers slowly")));
                summary = spawn_blocking(move || ask_program(&point)).await.ok();
            }
            let has_news = |it: &Summary| !it.workloads.is_empty() || it.machines.is_empty();
            reading.summary.replace(summary.filter(has_news));
            reading.valid_until.set(boottime() + VALID);
            reading.began.set(None);
            reading.ended.notify_waiters();
        });
    }
}
