//! What a preemption does about the writes that the array has admitted. The keys always go first.

use std::rc::Rc;
use std::time::Duration;

use lunfs_core::env::IoError;
use lunfs_format::LATE_WRITES_DEFAULT;
use lunfs_testkit::Nexus;

use crate::executor::Owner;
use crate::lun::SharedLun;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::lun::op::Op;

/// When an array that gives up does so.
const PATIENCE: u64 = 10 * SECOND;
/// The latest that a write lands after its key is gone, where nothing awaits it. The margin is for
/// fast clocks.
const LATE_MAX: Duration = LATE_WRITES_DEFAULT.saturating_sub(Duration::from_secs(3));

/// The kinds of arrays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Aborts {
    /// It ends them at once.
    #[default]
    Instant,
    /// It waits for them however long they take, and so do later preemptions: Linux's NVMe target.
    Awaited,
    /// It gives up after 10 s: SPDK.
    GivenUp,
    /// It answers at once, and leaves them alone: LIO.
    Never,
}

impl SharedLun {
    /// Deals with the writes of paths that have just been preempted.
    pub(super) fn begin_abort(self: &Rc<Self>, nexuses: &[Nexus]) {
        let (kind, now) = (self.array().abort_kind, self.executor.now());
        if kind == Aborts::Instant {
            return self.abort_writes(nexuses);
        }
        let writes = self.writes_over(nexuses);
        self.array_mut().slow_aborts += u64::from(!writes.is_empty());
        if kind != Aborts::Never {
            self.array_mut().awaited.extend(&writes);
        }
        if kind != Aborts::Awaited {
            let (lun, end) = (self.clone(), now + LATE_MAX.as_nanos() as u64);
            self.executor.spawn(Owner::WORLD, async move {
                lun.executor.sleep_until(end).await;
                lun.abort_numbered(&writes);
            });
        }
    }

    /// Waits for the running aborts. An error: the array has given up.
    pub(super) async fn await_aborts(&self) -> Result<(), IoError> {
        let (began, mut pause) = (self.executor.now(), MILLISECOND);
        let given_up = self.array().given_up;
        loop {
            if self.array().given_up != given_up {
                return Err(IoError::InDoubt("the simulated array gave up an abort".into()));
            }
            let mut awaited = std::mem::take(&mut self.array_mut().awaited);
            awaited.retain(|number| self.inner.borrow().ops.get(number).is_some_and(Op::may_land));
            if awaited.is_empty() {
                return Ok(());
            }
            self.array_mut().awaited = awaited;
            if self.array().abort_kind == Aborts::GivenUp && self.executor.now() > began + PATIENCE
            {
                self.array_mut().given_up += 1;
                self.array_mut().awaited.clear();
            }
            self.executor.sleep(pause).await;
            pause = (2 * pause).min(100 * MILLISECOND);
        }
    }
}
