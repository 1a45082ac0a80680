//! Requests that a long-running client repeats.
//!
//! Each connection to a hung daemon stays in its listen backlog, and once that is full, `lunfs
//! unmount --force` cannot find the process. So a connection without an answer is kept, and the
//! next request waits for that answer before it opens another one.

use std::sync::Mutex;
use std::time::Duration;

use lunfs_api::Call;
use lunfs_sys::{HostError, Mount, Result, locked};

use super::connection::{Connection, reply_of};

/// At most as many for each mount as requests were in progress at once.
static UNANSWERED: Mutex<Vec<(Mount, Connection)>> = Mutex::new(Vec::new());

/// Like `call_within`, for a query. Takes twice the timeout at most.
pub fn poll<C: Call>(mount: &Mount, call: C, timeout: Duration) -> Result<C::Reply> {
    let earlier = locked(&UNANSWERED).extract_if(.., |(of, _)| of.is(mount)).next();
    if let Some((_, mut connection)) = earlier
        && let Err(error) = connection.receive(timeout)
        && error.is_timeout()
    {
        keep(mount, connection);
        return Err(error);
    }
    let request = &call.into_request();
    let mut connection = Connection::open_for(mount, request)?;
    let response = connection.request(request, timeout);
    if response.as_ref().is_err_and(HostError::is_timeout) {
        keep(mount, connection);
    }
    response.and_then(reply_of::<C>)
}

fn keep(mount: &Mount, connection: Connection) {
    let mut unanswered = locked(&UNANSWERED);
    unanswered.retain(|(_, connection)| connection.ensure_open().is_ok());
    unanswered.push((mount.clone(), connection));
}
