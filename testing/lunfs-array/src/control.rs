//! The control socket: faults, state and the log of a running target, for other processes.
//!
//! A connection to the Unix socket carries one request and one response, each a line of JSON. The
//! response is `{"Ok":VALUE}` or `{"Err":"MESSAGE"}`, sent after the request has taken effect.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{AccessState, Failover, Nexus, Paths, Record, Rule, State, Target};

const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// How long either side waits for the other, beyond a wait that the request asks for.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request; [`Client`] has a method for each.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[expect(missing_docs, reason = "the methods of the client describe them")]
pub enum Request {
    Inject(Rule),
    ClearFaults,
    WaitForHeld { count: usize, timeout_ms: u64 },
    ReleaseHeld,
    State,
    Sessions,
    LogSince(u64),
    ForgetReservations,
    PowerLoss,
    Cut(Paths),
    Restore(Paths),
    Disconnect(Paths),
    Failover(Failover),
    EndFailover,
    SetAccess { controller: u8, state: AccessState },
    SyncControllers,
    SplitIntoGateways,
    SetPoolFree(u64),
    LimitRegistrations(usize),
    UnmapLun(Paths),
    MapLun(Paths),
}

/// A bound control socket.
pub struct Server {
    listener: UnixListener,
}

impl Server {
    /// Binds `path`. Replaces the socket of a process that has ended, but nothing else.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        Ok(Self { listener: UnixListener::bind(path)? })
    }

    /// Answers requests, each on a thread of its own. Returns only if the socket fails.
    pub fn serve(&self, target: &Arc<Target>) -> io::Result<()> {
        for stream in self.listener.incoming() {
            let (stream, target) = (stream?, target.clone());
            thread::Builder::new().spawn(move || answer(&stream, &target))?;
        }
        Ok(())
    }
}

fn answer(stream: &UnixStream, target: &Target) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = receive(stream.take(REQUEST_BYTES_MAX));
    let response = request.and_then(|request| apply(request, target));
    send(stream, &response.map_err(|error| error.to_string()))
}

fn apply(request: Request, target: &Target) -> io::Result<Value> {
    let unit = target.unit();
    match request {
        Request::WaitForHeld { count, timeout_ms } => {
            return Ok(json!(unit.wait_for_held(count, Duration::from_millis(timeout_ms))));
        }
        Request::ReleaseHeld => return Ok(json!(unit.release_held())),
        Request::State => return Ok(json!(unit.state())),
        Request::Sessions => return Ok(json!(target.sessions())),
        Request::LogSince(sequence) => return Ok(json!(unit.log_since(sequence))),
        Request::Inject(rule) => unit.inject(rule),
        Request::ClearFaults => unit.clear_faults(),
        Request::ForgetReservations => unit.forget_reservations()?,
        Request::PowerLoss => target.power_loss()?,
        Request::Cut(paths) => target.cut(paths),
        Request::Restore(paths) => target.restore(&paths),
        Request::Disconnect(paths) => target.disconnect(&paths),
        Request::Failover(failover) => unit.failover(failover)?,
        Request::EndFailover => unit.end_failover(),
        Request::SetAccess { controller, state } => unit.set_access(controller, state)?,
        Request::SyncControllers => unit.sync_controllers(),
        Request::SplitIntoGateways => unit.split_into_gateways()?,
        Request::SetPoolFree(bytes) => unit.set_pool_free(bytes)?,
        Request::LimitRegistrations(count) => unit.limit_registrations(count),
        Request::UnmapLun(paths) => unit.unmap_lun(paths),
        Request::MapLun(paths) => unit.map_lun(&paths),
    }
    Ok(Value::Null)
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

fn receive<T: DeserializeOwned>(stream: impl Read) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Controls a target in another process. It connects for each request, so it outlives a restart.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// A client of the control socket at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// Sends any request and decodes the value of its response.
    pub fn call<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        let wait_ms = match request {
            Request::WaitForHeld { timeout_ms, .. } => *timeout_ms,
            _ => 0,
        };
        let stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(TIMEOUT + Duration::from_millis(wait_ms)))?;
        send(&stream, request)?;
        receive::<Result<T, String>>(&stream)?.map_err(io::Error::other)
    }

    /// See [`crate::Unit::inject`].
    pub fn inject(&self, rule: Rule) -> io::Result<()> {
        self.call(&Request::Inject(rule))
    }

    /// See [`crate::Unit::clear_faults`].
    pub fn clear_faults(&self) -> io::Result<()> {
        self.call(&Request::ClearFaults)
    }

    /// See [`crate::Unit::wait_for_held`].
    pub fn wait_for_held(&self, count: usize, timeout: Duration) -> io::Result<bool> {
        self.call(&Request::WaitForHeld { count, timeout_ms: timeout.as_millis() as u64 })
    }

    /// See [`crate::Unit::release_held`].
    pub fn release_held(&self) -> io::Result<usize> {
        self.call(&Request::ReleaseHeld)
    }

    /// See [`crate::Unit::state`].
    pub fn state(&self) -> io::Result<State> {
        self.call(&Request::State)
    }

    /// See [`Target::sessions`].
    pub fn sessions(&self) -> io::Result<Vec<Nexus>> {
        self.call(&Request::Sessions)
    }

    /// See [`crate::Unit::log_since`].
    pub fn log_since(&self, sequence: u64) -> io::Result<Vec<Record>> {
        self.call(&Request::LogSince(sequence))
    }

    /// See [`crate::Unit::forget_reservations`].
    pub fn forget_reservations(&self) -> io::Result<()> {
        self.call(&Request::ForgetReservations)
    }

    /// See [`Target::power_loss`].
    pub fn power_loss(&self) -> io::Result<()> {
        self.call(&Request::PowerLoss)
    }

    /// See [`Target::cut`].
    pub fn cut(&self, paths: Paths) -> io::Result<()> {
        self.call(&Request::Cut(paths))
    }

    /// See [`Target::restore`].
    pub fn restore(&self, paths: &Paths) -> io::Result<()> {
        self.call(&Request::Restore(paths.clone()))
    }

    /// See [`Target::disconnect`].
    pub fn disconnect(&self, paths: &Paths) -> io::Result<()> {
        self.call(&Request::Disconnect(paths.clone()))
    }

    /// See [`crate::Unit::failover`].
    pub fn failover(&self, failover: Failover) -> io::Result<()> {
        self.call(&Request::Failover(failover))
    }

    /// See [`crate::Unit::end_failover`].
    pub fn end_failover(&self) -> io::Result<()> {
        self.call(&Request::EndFailover)
    }

    /// See [`crate::Unit::set_access`].
    pub fn set_access(&self, controller: u8, state: AccessState) -> io::Result<()> {
        self.call(&Request::SetAccess { controller, state })
    }

    /// See [`crate::Unit::sync_controllers`].
    pub fn sync_controllers(&self) -> io::Result<()> {
        self.call(&Request::SyncControllers)
    }

    /// See [`crate::Unit::split_into_gateways`].
    pub fn split_into_gateways(&self) -> io::Result<()> {
        self.call(&Request::SplitIntoGateways)
    }

    /// See [`crate::Unit::set_pool_free`].
    pub fn set_pool_free(&self, bytes: u64) -> io::Result<()> {
        self.call(&Request::SetPoolFree(bytes))
    }

    /// See [`crate::Unit::limit_registrations`].
    pub fn limit_registrations(&self, count: usize) -> io::Result<()> {
        self.call(&Request::LimitRegistrations(count))
    }

    /// See [`crate::Unit::unmap_lun`].
    pub fn unmap_lun(&self, paths: Paths) -> io::Result<()> {
        self.call(&Request::UnmapLun(paths))
    }

    /// See [`crate::Unit::map_lun`].
    pub fn map_lun(&self, paths: &Paths) -> io::Result<()> {
        self.call(&Request::MapLun(paths.clone()))
    }
}
