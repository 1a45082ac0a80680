//! The processes that are connected to an export, and whether they would reconnect to it.
//!
//! Neither protocol tells whether a client reconnects, and one that does not loses its disk with
//! the connection. So only a QEMU whose command line enables it for this socket counts.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::rc::Rc;

use tokio::net::UnixStream;

use super::Export;

/// QEMU's options for reconnecting: two of a character device, one of the NBD driver.
const RECONNECT_OPTIONS: [&str; 3] = ["reconnect", "reconnect-ms", "reconnect-delay"];

/// Counts a client while it is connected. Its PID is 0 if it is not visible.
pub(super) struct Connected(pub Rc<Export>, i32);

impl Connected {
    pub fn new(export: Rc<Export>, stream: &UnixStream) -> Connected {
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).unwrap_or(0);
        export.clients.set(export.clients.get() + 1);
        export.pids.borrow_mut().push(pid);
        Connected(export, pid)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut pids = self.0.pids.borrow_mut();
        if let Some(at) = pids.iter().position(|pid| *pid == self.1) {
            pids.swap_remove(at);
        }
        self.0.clients.set(self.0.clients.get() - 1);
        self.0.client_left.notify_waiters();
    }
}

/// Whether the process is known to reconnect to `socket`. Blocks while its memory is locked.
pub(super) fn reconnects(pid: i32, socket: &Path) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let socket = String::from_utf8_lossy(socket.as_os_str().as_bytes());
    String::from_utf8_lossy(&line).split('\0').any(|word| enables_reconnect(word, &socket))
}

/// Reads one argument of QEMU, as `key=value` pairs or as JSON.
fn enables_reconnect(argument: &str, socket: &str) -> bool {
    let words: Vec<&str> = argument
        .split([',', '=', ':', '"', '{', '}', ' '])
        .filter(|word| !word.is_empty())
        .collect();
    let is_option = |key: &str| RECONNECT_OPTIONS.contains(&key.rsplit('.').next().unwrap_or(key));
    let is_on = |value: &str| value.parse::<u64>().is_ok_and(|time| time > 0);
    // `/var/run` is a link to `/run`.
    let is_socket = |word: &&str| *word == socket || word.strip_prefix("/var") == Some(socket);
    words.iter().any(is_socket) && words.windows(2).any(|it| is_option(it[0]) && is_on(it[1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enabled_option_for_this_socket_counts() {
        for (argument, expected) in [
            ("socket,id=disk,path=/run/a.sock,reconnect=1", true),
            ("socket,id=disk,reconnect-ms=100,path=/var/run/a.sock", true),
            ("driver=nbd,server.type=unix,server.path=/run/a.sock,reconnect-delay=600", true),
            ("file.server.path=/run/a.sock,file.reconnect-delay=9", true),
            (r#"{"server":{"type":"unix","path":"/run/a.sock"},"reconnect-delay":60}"#, true),
            ("socket,id=disk,path=/run/a.sock", false),
            ("socket,id=disk,path=/run/a.sock,reconnect=0", false),
            ("socket,id=disk,path=/run/a.sock2,reconnect=1", false),
            ("socket,id=reconnect,path=/run/a.sock", false),
        ] {
            assert_eq!(enables_reconnect(argument, "/run/a.sock"), expected, "{argument}");
        }
    }
}
