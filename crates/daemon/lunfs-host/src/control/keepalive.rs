//! Tells a client that its request is still being worked on, so that its timeout measures silence
//! and not the length of the work.
//!
//! Invariant: a keepalive follows a new heartbeat. A daemon that is stopped, blocked or cut off
//! from its storage sends none, and the client reports it.

use std::os::fd::AsFd;
use std::pin::pin;
use std::time::Duration;

use lunfs_api::Dialect;
use tokio::time::timeout;

const INTERVAL: Duration = Duration::from_secs(2);

/// Runs `work` to its end, even if the client is gone. `heartbeats` counts those of this host.
pub(super) async fn during<T>(
    client: impl AsFd,
    dialect: Dialect,
    heartbeats: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> T {
    let Some(bytes) = dialect.keepalive() else { return work.await };
    let (mut work, mut keepalive) = (pin!(work), Keepalive { client, bytes, seen: heartbeats() });
    loop {
        match timeout(INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) => keepalive.send_if_alive(heartbeats()),
        }
    }
}

struct Keepalive<C> {
    client: C,
    bytes: &'static [u8],
    /// The heartbeats at the last attempt.
    seen: u64,
}

impl<C: AsFd> Keepalive<C> {
    fn send_if_alive(&mut self, heartbeats: u64) {
        if std::mem::replace(&mut self.seen, heartbeats) != heartbeats {
            // The socket does not block. A client that is gone or does not read needs none.
            let _ = rustix::io::write(&self.client, self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;

    use lunfs_api::Response;

    use super::*;

    #[test]
    fn a_keepalive_needs_a_new_heartbeat() {
        let (client, mut receiver) = UnixStream::pair().unwrap();
        let mut keepalive = Keepalive { client, bytes: b" ", seen: 7 };
        [7, 9, 9, 9, 10].into_iter().for_each(|count| keepalive.send_if_alive(count));
        drop(keepalive);
        let mut sent = String::new();
        receiver.read_to_string(&mut sent).unwrap();
        assert_eq!(sent, "  ");
        assert_eq!(Response::decode(&(sent + "{\"ok\":1}\n")).unwrap(), Response::Ok(1.into()));
    }
}
