//! Records the signals that would end the supervisor before its cleanup.

use std::io;
use std::sync::atomic::{AtomicI32, Ordering};

static CAUGHT: AtomicI32 = AtomicI32::new(0);

/// Installs the handler. A signal that is ignored, as under `nohup`, stays ignored.
pub fn catch() -> io::Result<()> {
    extern "C" fn record(signal: libc::c_int) {
        CAUGHT.store(signal, Ordering::Relaxed);
    }
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        if set(signal, record as *const () as libc::sighandler_t)? == libc::SIG_IGN {
            set(signal, libc::SIG_IGN)?;
        }
    }
    Ok(())
}

/// The last signal since [`catch`].
pub fn caught() -> Option<i32> {
    Some(CAUGHT.load(Ordering::Relaxed)).filter(|signal| *signal != 0)
}

fn set(signal: libc::c_int, handler: libc::sighandler_t) -> io::Result<libc::sighandler_t> {
    // SAFETY: the only handler stores to an atomic, which is async-signal-safe.
    match unsafe { libc::signal(signal, handler) } {
        libc::SIG_ERR => Err(io::Error::last_os_error()),
        before => Ok(before),
    }
}
