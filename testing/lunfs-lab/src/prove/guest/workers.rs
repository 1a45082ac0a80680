//! Runs workers in a guest, one thread each, until the scenario stops them. Both ends of the
//! exchange on the console are here:
//!
//! ```text
//! guest      progress N    periodically: the steps of the slowest worker, so a lost request shows
//! scenario   an empty line
//! guest      verified N    the steps of all workers, after their final verification
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};

use super::vm::Vm;
use crate::prove::{TIMEOUT, wait_until};
use crate::vm::BOOT_LIMIT;
use crate::vm::early::report;

const REPORT_INTERVAL: Duration = Duration::from_millis(100);

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// A workload with one request in flight.
pub trait Worker: Send + 'static {
    /// Performs one operation on the disk.
    fn step(&mut self) -> Result<()>;
    /// Verifies all that is not verified yet.
    fn finish(&mut self) -> Result<()>;
}

/// In the guest: runs `workers` until the scenario calls [`stop`] or one of them fails.
pub fn run(workers: Vec<impl Worker>) -> Result<()> {
    thread::spawn(|| {
        let _ = std::io::stdin().read_line(&mut String::new());
        IS_STOPPING.store(true, Relaxed);
    });
    let counters: Vec<Arc<AtomicU64>> = workers.iter().map(|_| Arc::default()).collect();
    let (sender, results) = channel();
    // The threads are not joined: a hung worker must not hold back the error of another.
    for (worker, steps) in workers.into_iter().zip(counters.clone()) {
        let sender = sender.clone();
        thread::spawn(move || sender.send(work(worker, &steps)));
    }
    drop(sender);
    let steps = || counters.iter().map(|steps| steps.load(Relaxed));
    let mut running = counters.len();
    while running > 0 {
        match results.recv_timeout(REPORT_INTERVAL) {
            Ok(result) => result.map(|()| running -= 1)?,
            Err(RecvTimeoutError::Timeout) => {
                report(&format!("progress {}", steps().min().unwrap_or(0)));
            }
            Err(RecvTimeoutError::Disconnected) => bail!("a worker panicked"),
        }
    }
    report(&format!("verified {}", steps().sum::<u64>()));
    Ok(())
}

fn work(mut worker: impl Worker, steps: &AtomicU64) -> Result<()> {
    while !IS_STOPPING.load(Relaxed) {
        worker.step()?;
        steps.fetch_add(1, Relaxed);
    }
    worker.finish()
}

/// Waits until the slowest worker of a booted guest has begun and completed `steps` more steps.
pub fn wait_for_steps(vm: &mut Vm, steps: u64) -> Result<()> {
    vm.progress()?;
    // The next line may have been on its way already.
    vm.wait_for_line("progress", TIMEOUT)?;
    let before = vm.wait_for_number("progress", TIMEOUT)?;
    wait_until("progress of every worker in the guest", || {
        Ok(vm.wait_for_number("progress", TIMEOUT)? > before + steps)
    })
    .map(drop)
}

/// Stops the workers and waits until the guest is off. Returns the number of verified steps.
pub fn stop(mut vm: Vm) -> Result<u64> {
    vm.press_enter()?;
    let steps = vm.wait_for_number("verified", BOOT_LIMIT)?;
    vm.wait_for_power_off()?;
    Ok(steps)
}
