//! The single-threaded runtime of a command, and the core's environment traits.

use std::future::Future;
use std::rc::Rc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_core::Identity;
use lunfs_core::env::Env;
use lunfs_host::array::{Array, ArrayLun};
use lunfs_host::lun::UringLun;
use lunfs_host::{HostClock, HostRng, ImageFence};
use lunfs_sys::{Reload, Signals};
use tokio::runtime::Builder;
use tokio::task::LocalSet;

/// Enough for all commands that 32 dead paths can hold, so that none delays a live one.
const BLOCKING_THREADS_MAX: usize = 8192;

/// Runs a task of the core on this thread until it ends.
pub fn block_on<T>(task: impl Future<Output = Result<T>>) -> Result<T> {
    let mut builder = Builder::new_current_thread();
    let runtime = builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build();
    let runtime = runtime.context("cannot start a runtime")?;
    let done = LocalSet::new().block_on(&runtime, task);
    // A worker thread may be stuck in the kernel, and its result is no longer needed.
    runtime.shutdown_background();
    done
}

/// Calls `act` on a separate thread for each termination signal, replacing the default action.
pub fn on_signals(
    listen: fn() -> lunfs_sys::Result<Signals>,
    mut act: impl FnMut() + Send + 'static,
) -> Result<()> {
    spawn_listener(move |is_ready| async move {
        let mut signals = listen()?;
        is_ready.send(())?;
        loop {
            signals.recv().await;
            act();
        }
    })
}

/// The same for SIGHUP, which makes a mount reopen its log.
pub fn on_reload(mut act: impl FnMut() + Send + 'static) -> Result<()> {
    spawn_listener(move |is_ready| async move {
        let mut reload = Reload::listen()?;
        is_ready.send(())?;
        loop {
            reload.recv().await;
            act();
        }
    })
}

/// Returns when the task signals that it is ready.
fn spawn_listener<T: Future<Output = Result<()>>>(
    task: impl FnOnce(Sender<()>) -> T + Send + 'static,
) -> Result<()> {
    let (ready, is_ready) = std::sync::mpsc::channel();
    std::thread::spawn(move || block_on(task(ready)));
    is_ready.recv().context("cannot listen to signals")
}

/// The production environment. With an `array`, it locks and fences.
pub fn env(lun: UringLun, fence: ImageFence, array: Option<&Array>) -> Env {
    Env {
        lun: match array {
            Some(array) => Rc::new(ArrayLun::new(lun, array.clone())),
            None => Rc::new(lun),
        },
        fence: Rc::new(fence),
        clock: Rc::new(HostClock),
        rng: Rc::new(HostRng::default()),
        on_takeover: Some(lunfs_host::observe::takeovers::record),
    }
}

/// The environment of a command that changes an unmounted volume.
pub fn offline_env(lun: UringLun, identity: &Identity, array: Option<&Array>) -> Env {
    let fence = ImageFence::new(lun.source(), identity.clone(), Vec::new());
    env(lun, fence, array)
}

const POLL: Duration = Duration::from_millis(50);

/// Calls `attempt` until it has a result, or until `limit` has passed.
pub fn poll<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let result = attempt();
        if result.is_some() || started.elapsed() > limit {
            return result;
        }
        std::thread::sleep(POLL);
    }
}
