//! What a move asks of the task that serves a file export. That task does one thing at a time.

use std::time::Duration;

use lunfs_sys::{HostError, Result};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::timeout;

use super::state::FileState;

/// Each stands for the method of `Handles` with its name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HandleCommand {
    Park,
    /// Its reply says only that the clients have resumed.
    Unpark,
    Leave,
}

/// An order, and where its reply goes.
pub type Ordered = (HandleCommand, oneshot::Sender<lunfs_core::Result<()>>);

/// The queue of one export. A control request adds at most two orders.
pub struct Orders(mpsc::UnboundedSender<Ordered>, Mutex<mpsc::UnboundedReceiver<Ordered>>);

impl Default for Orders {
    fn default() -> Orders {
        let (sender, receiver) = mpsc::unbounded_channel();
        Orders(sender, Mutex::new(receiver))
    }
}

impl Orders {
    /// The order is executed even if nothing waits for the reply.
    pub fn send(&self, order: HandleCommand) -> oneshot::Receiver<lunfs_core::Result<()>> {
        let (reply, replied) = oneshot::channel();
        drop(self.0.send((order, reply)));
        replied
    }

    pub async fn next(&self) -> Option<Ordered> {
        self.1.lock().await.recv().await
    }

    /// Fails all orders from now on.
    pub async fn close(&self) {
        let mut receiver = self.1.lock().await;
        receiver.close();
        while receiver.try_recv().is_ok() {}
    }
}

impl FileState {
    /// Sends an order, and waits for its reply.
    pub async fn order_within(&self, order: HandleCommand, limit: Duration) -> Result<()> {
        let why = match timeout(limit, self.orders.send(order)).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) => "its export has just ended".into(),
            Err(_) => "its export waits for the storage or a lock; the log says more".into(),
        };
        Err(HostError::new(format!("{}: {why}", self.mount.path.display())))
    }
}
