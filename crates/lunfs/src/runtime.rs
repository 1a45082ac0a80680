//! The one thread of a command on which the core runs, and the doors it is given.

use std::future::Future;
use std::rc::Rc;
use std::sync::mpsc::Sender;

use anyhow::{Context, Result};
use lunfs_core::Identity;
use lunfs_core::env::Env;
use lunfs_format::Holder;
use lunfs_host::disk::UringLun;
use lunfs_host::{HostClock, HostRng, ImageFence, Reload, Signals};
use tokio::runtime::Builder;
use tokio::task::LocalSet;

/// Runs a task of the core on this thread until it ends.
pub fn block_on<T>(task: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime =
        Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;
    let done = LocalSet::new().block_on(&runtime, task);
    // A thread of it may be caught in the kernel for ever. Nothing waits for what it brings.
    runtime.shutdown_background();
    done
}

/// Has a thread of its own do something at each signal that asks for an end. From now on none of
/// them ends the program by itself.
pub fn at_signals(
    listen: fn() -> lunfs_host::Result<Signals>,
    mut act: impl FnMut() + Send + 'static,
) -> Result<()> {
    on_a_thread(move |is_ready| async move {
        let mut signals = listen()?;
        is_ready.send(())?;
        loop {
            signals.recv().await;
            act();
        }
    })
}

/// The same at each SIGHUP, by which a mount is asked to reopen its log.
pub fn at_reload(mut act: impl FnMut() + Send + 'static) -> Result<()> {
    on_a_thread(move |is_ready| async move {
        let mut reload = Reload::listen()?;
        is_ready.send(())?;
        loop {
            reload.recv().await;
            act();
        }
    })
}

/// Returns when the task says that it is ready.
fn on_a_thread<T: Future<Output = Result<()>>>(
    task: impl FnOnce(Sender<()>) -> T + Send + 'static,
) -> Result<()> {
    let (ready, is_ready) = std::sync::mpsc::channel();
    std::thread::spawn(move || block_on(task(ready)));
    is_ready.recv().context("cannot listen to signals")
}

/// The doors of the real world, for the program `identity`. An administrator says that the machines
/// of the lives in `gone` are off.
pub fn env(disk: UringLun, identity: &Identity, gone: Vec<Holder>) -> Env {
    let fence = ImageFence::new(disk.source(), identity.clone(), gone);
    env_with(disk, fence)
}

/// The same with this fence.
pub fn env_with(disk: UringLun, fence: ImageFence) -> Env {
    Env {
        lun: Rc::new(disk),
        fence: Rc::new(fence),
        clock: Rc::new(HostClock),
        rng: Rc::new(HostRng::default()),
    }
}
