//! Signals that terminate a process or make a mount reopen its log.
//!
//! SIGTERM and SIGINT request termination. SIGHUP has two meanings for a mount: reopen the log
//! (`logrotate`, `systemctl reload`), or unmount because the terminal was closed. The state of the
//! controlling terminal distinguishes them:
//!
//! ```text
//!  on a terminal --terminal gone--> closed --two polls without SIGHUP--> in the background
//!                                     |
//!                                     `--SIGHUP--> unmount
//! ```
//!
//! In all other cases SIGHUP only reopens the log. A mount started without a terminal, or with
//! SIGHUP ignored (`nohup`), starts in the background.

use std::fs;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use crate::{HostError, Result};

/// Interval for polling the terminal. A shell forwards SIGHUP long before the second poll.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Polls without a terminal or SIGHUP after which a mount counts as in the background.
const POLLS_MAX: u8 = 2;
/// An ending session sends SIGHUP first, and removes the terminal within this time.
const CLOSE_LAG: Duration = Duration::from_millis(300);

/// Whether SIGHUP was ignored at startup. Must be read before a handler is installed.
static IGNORES_HANG_UP: LazyLock<bool> = LazyLock::new(|| is_ignored(SignalKind::hangup()));

/// Receives the signals that request termination.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None`: it is ignored.
    hang_up: Option<Signal>,
    /// Set for a mount. Otherwise every SIGHUP requests termination.
    terminal: Option<Terminal>,
}

/// Receives every SIGHUP, including a terminating one, so that a mount can reopen its log.
pub struct Reload(Signal);

/// The controlling terminal of a mount, as far as SIGHUP is concerned.
struct Terminal {
    polls_absent: u8,
    /// A SIGHUP has arrived and is not classified yet.
    hang_up_pending: bool,
}

impl Signals {
    /// Installs the handlers for a command, replacing the default actions. SIGHUP stays ignored if
    /// it was ignored at startup (`nohup`).
    pub fn listen() -> Result<Signals> {
        Signals::with((!*IGNORES_HANG_UP).then(|| listen(SignalKind::hangup())).transpose()?)
    }

    /// Like `listen`, but SIGHUP keeps its action.
    pub fn listen_without_hang_up() -> Result<Signals> {
        Signals::with(None)
    }

    fn with(hang_up: Option<Signal>) -> Result<Signals> {
        Ok(Signals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hang_up,
            terminal: None,
        })
    }

    /// Like `listen`, for the daemon and the parent of a mount.
    pub fn listen_for_mount() -> Result<Signals> {
        let polls_absent = if has_terminal() { 0 } else { POLLS_MAX };
        let terminal = Some(Terminal { polls_absent, hang_up_pending: false });
        Ok(Signals { terminal, ..Signals::listen()? })
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn recv(&mut self) {
        let hang_up = async {
            match (&mut self.hang_up, &mut self.terminal) {
                (None, _) => std::future::pending().await,
                (Some(signal), None) => drop(signal.recv().await),
                (Some(signal), Some(terminal)) => terminal.until_closed(signal).await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            () = hang_up => {}
        }
    }
}

impl Terminal {
    /// Waits for a SIGHUP caused by the terminal closing.
    async fn until_closed(&mut self, signal: &mut Signal) {
        loop {
            while !self.hang_up_pending {
                tokio::select! {
                    _ = signal.recv() => self.hang_up_pending = true,
                    () = sleep(POLL_INTERVAL), if self.polls_absent < POLLS_MAX => {
                        self.observe(has_terminal());
                    }
                }
            }
            if !self.is_closed(has_terminal()) {
                sleep(CLOSE_LAG).await;
            }
            self.hang_up_pending = false;
            if self.is_closed(has_terminal()) {
                // The shell and the parent may both forward the same signal; count it once.
                self.polls_absent = POLLS_MAX;
                return;
            }
        }
    }

    fn observe(&mut self, is_present: bool) {
        self.polls_absent = if is_present { 0 } else { self.polls_absent + 1 };
    }

    /// Whether a SIGHUP that came just now means that the terminal was closed.
    fn is_closed(&self, is_present: bool) -> bool {
        !is_present && self.polls_absent < POLLS_MAX
    }
}

impl Reload {
    /// Installs the handler.
    pub fn listen() -> Result<Reload> {
        LazyLock::force(&IGNORES_HANG_UP);
        listen(SignalKind::hangup()).map(Reload)
    }

    /// Waits for the next signal. Signals in quick succession may be coalesced.
    pub async fn recv(&mut self) {
        self.0.recv().await;
    }
}

fn listen(kind: SignalKind) -> Result<Signal> {
    signal(kind).map_err(|e| HostError::io("cannot install a signal handler", e))
}

/// Whether SIGHUP may terminate a mount started by this process.
pub fn sighup_unmounts() -> bool {
    has_terminal() && !*IGNORES_HANG_UP
}

/// Whether this process ignores the signal.
fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (kind.as_raw_value() - 1) & 1 == 1)
}

/// Whether this process has a controlling terminal.
fn has_terminal() -> bool {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    terminal_of(&stat).is_some_and(|terminal| terminal != 0)
}

/// The seventh field. The second is a name in parentheses, with any characters in it.
fn terminal_of(stat: &str) -> Option<i32> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_ascii_whitespace().nth(4)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_that_nohup_ignores_stays_ignored() {
        // The Rust runtime ignores SIGPIPE.
        assert!(is_ignored(SignalKind::pipe()));
        assert!(!is_ignored(SignalKind::user_defined2()));
    }

    /// `lunfs mount --foreground &` outlives its ssh session, and later gets SIGHUP from
    /// `logrotate`.
    #[test]
    fn a_mount_that_outlived_its_terminal_is_in_the_background() {
        let mut terminal = Terminal { polls_absent: 0, hang_up_pending: false };
        assert!(!terminal.is_closed(true) && terminal.is_closed(false));
        terminal.observe(false);
        assert!(terminal.is_closed(false), "a shell may be about to pass the signal on");
        terminal.observe(false);
        assert!(!terminal.is_closed(false));
    }

    #[test]
    fn the_terminal_field_is_parsed_after_the_name() {
        assert_eq!(terminal_of("7 (a b) 9) S 1 7 7 34816 7 4194560 0"), Some(34816));
        assert_eq!(terminal_of("7 (lunfs) S 1 7 7 0 -1 4194560 0"), Some(0));
        assert_eq!(terminal_of(""), None);
    }
}
