//! Orders the requests of a new NBD connection after those of lost ones.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::Notify;

/// How often a request that waits for lost connections checks for hang-ups.
const HANG_UP_POLL: Duration = Duration::from_millis(10);

/// The connections of an export. A client that loses one resubmits its requests on the next. The
/// originals, whether in flight or still unread in the socket, must not land after that.
#[derive(Default)]
pub struct Connections {
    /// The sockets being served.
    open: RefCell<Vec<Rc<OwnedFd>>>,
    /// Closed connections that still have requests in flight.
    lost: Cell<usize>,
    ended: Notify,
}

impl Connections {
    /// Registers a new connection.
    pub fn register(&self, socket: impl AsFd) -> io::Result<Rc<OwnedFd>> {
        let socket = Rc::new(socket.as_fd().try_clone_to_owned()?);
        self.open.borrow_mut().push(Rc::clone(&socket));
        Ok(socket)
    }

    /// Unregisters a connection. New requests wait until `drained` resolves.
    pub async fn drain(&self, socket: Rc<OwnedFd>, drained: impl Future<Output = ()>) {
        self.lost.set(self.lost.get() + 1);
        self.open.borrow_mut().retain(|other| !Rc::ptr_eq(other, &socket));
        drop(socket);
        drained.await;
        self.lost.set(self.lost.get() - 1);
        self.ended.notify_waiters();
    }

    /// Waits until a request of this connection may start. Returns `false` if its client has hung
    /// up and may be resubmitting elsewhere; no further request of the connection may start then.
    pub async fn wait_to_start(&self, socket: &Rc<OwnedFd>) -> bool {
        loop {
            let ended = self.ended.notified();
            let gone = self.hung_up();
            if gone.iter().any(|it| Rc::ptr_eq(it, socket)) {
                return false;
            }
            if self.lost.get() == 0 && gone.is_empty() {
                return true;
            }
            // With a timeout: our own client may hang up, and other connections then wait for us.
            drop(tokio::time::timeout(HANG_UP_POLL, ended).await);
        }
    }

    /// The sockets whose peer has hung up.
    fn hung_up(&self) -> Vec<Rc<OwnedFd>> {
        let open = self.open.borrow();
        let mut polled: Vec<_> =
            open.iter().map(|it| PollFd::new(it, PollFlags::empty())).collect();
        if !matches!(poll(&mut polled, Some(&Timespec::default())), Ok(1..)) {
            return Vec::new();
        }
        let gone = polled.iter().map(|it| !it.revents().is_empty());
        open.iter().zip(gone).filter(|(_, is)| *is).map(|(it, _)| Rc::clone(it)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use futures_util::FutureExt as _;

    use super::*;

    /// A VM lost its connection with an unread write in the socket, and wrote to the same range on
    /// the next connection. The old write then overwrote the new one.
    #[tokio::test]
    async fn lost_connection_drains_before_the_next_one_starts() {
        let connections = Connections::default();
        let ((old, client), (new, _next)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let (old, new) = (connections.register(&old).unwrap(), connections.register(&new).unwrap());
        assert!(
            connections.wait_to_start(&old).await && connections.wait_to_start(&new).await,
            "both are live"
        );
        drop(client);
        let mut next = Box::pin(connections.wait_to_start(&new));
        assert!(
            next.as_mut().now_or_never().is_none(),
            "the old connection may have requests in flight"
        );
        assert!(!connections.wait_to_start(&old).await, "the client has hung up");
        let drained = Notify::new();
        let mut lost = Box::pin(connections.drain(old, drained.notified()));
        assert!(lost.as_mut().now_or_never().is_none() && next.as_mut().now_or_never().is_none());
        drained.notify_one();
        lost.await;
        assert!(next.await);
    }
}
