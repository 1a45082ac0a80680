//! The single-threaded runtime of a process, and threads that wait for its signals.

use std::sync::mpsc::Sender;

use anyhow::{Context, Result};
use lunfs_sys::{Reload, Signals};
use tokio::runtime::Builder;
use tokio::task::LocalSet;

/// Enough for all commands that 32 dead paths can hold, so that none delays a live one.
const BLOCKING_THREADS_MAX: usize = 8192;

/// Runs a task on this thread until it ends.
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

/// Calls `act` on a separate thread for each SIGHUP, which makes a mount reopen its log.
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
