//! Runs apt-get on this machine's packages while other programs, such as unattended upgrades, do.
//!
//! `DPkg::Lock::Timeout` is not enough: it covers neither the package lists nor the archive cache.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_harness::wait_within;
use rustix::process::{Flock, FlockType};

use crate::shell;

const LOCKS: [&str; 4] = [
    "/var/lib/dpkg/lock-frontend",
    "/var/lib/dpkg/lock",
    "/var/lib/apt/lists/lock",
    "/var/cache/apt/archives/lock",
];
/// For all waits of one command.
const LIMIT: Duration = Duration::from_secs(600);

/// Runs `apt_get` when no other process holds a lock of apt or dpkg, and returns its stdout.
pub fn output(apt_get: &mut Command) -> Result<String> {
    when_unlocked(&LOCKS, LIMIT, || shell::output(apt_get))
}

fn when_unlocked<T>(
    locks: &[&str],
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + limit;
    let held = || locks.iter().find(|lock| is_held(lock));
    loop {
        if let Some(lock) = held() {
            let left = deadline.saturating_duration_since(Instant::now());
            println!(
                "waiting up to {:.0} s for another process to release {lock}",
                left.as_secs_f64()
            );
            wait_within(&format!("the release of {lock}"), left, || Ok(held().is_none()))
                .context("another apt or dpkg is running; try again when it has finished")?;
        }
        match attempt() {
            // Another process took a lock between the probe and the attempt.
            Err(_) if held().is_some() && Instant::now() < deadline => {}
            result => return result,
        }
    }
}

/// Only root can open the locks, and only root's commands take them.
fn is_held(lock: &str) -> bool {
    let holder = |file| rustix::process::fcntl_getlk(file, &Flock::from(FlockType::WriteLock));
    File::open(lock).is_ok_and(|file| matches!(holder(file), Ok(Some(_))))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Child, Stdio};

    use anyhow::bail;
    use lunfs_harness::Scratch;
    use lunfs_needs::test_needs;

    use super::*;

    /// Locks `path` until the standard input of the returned process is closed.
    fn hold(path: &str) -> Child {
        let script = "import fcntl, sys
f = open(sys.argv[1], 'w'); fcntl.lockf(f, fcntl.LOCK_EX); print(flush=True); sys.stdin.read()";
        let mut python = shell::command("python3", ["-c", script, path]);
        let mut holder =
            python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python");
        holder.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("it has the lock");
        holder
    }

    #[test_needs(python)]
    fn a_lock_that_is_still_held_at_the_limit_is_named() {
        let file = Scratch::image("apt-lock", 0);
        let lock = file.path().to_str().expect("UTF-8");
        let mut holder = hold(lock);
        let refused = when_unlocked(&[lock], Duration::ZERO, || Ok(()));
        assert!(format!("{:#}", refused.expect_err("it is held")).contains(lock));
        holder.wait().expect("it ends");
        when_unlocked(&[lock], Duration::ZERO, || Ok(())).expect("it is free");
    }

    #[test]
    fn a_failure_without_a_lock_is_not_repeated() {
        let mut attempts = 0;
        let result = when_unlocked::<()>(&["/nonexistent"], LIMIT, || {
            attempts += 1;
            bail!("no such package")
        });
        assert!(result.is_err() && attempts == 1);
    }
}
