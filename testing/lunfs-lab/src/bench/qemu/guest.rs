//! A guest: a client that runs streams on QEMU's block layer, or on a socket of lunfs.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::Pid;
use serde_json::Value;

use super::client::{BlkioClient, Request};
use super::export::Export;
use super::workload::Stream;
use crate::prove::TIMEOUT;
use crate::prove::writer::Rng;

const BLOCK: u64 = 4096;
/// From one scattered request to the next. It is a prime, so no place repeats before all are used.
const STEP: u64 = 40_009;

pub struct Guest {
    client: BlkioClient,
    size: u64,
    random: Rng,
    /// Declared after the client, which must disconnect first.
    server: Export,
}

/// What a run has completed.
#[derive(Default)]
pub struct Completed {
    /// Of the streams that count.
    pub latencies: Vec<Duration>,
    /// Of all streams.
    pub requests: u64,
}

/// How far a stream has come.
#[derive(Clone, Copy)]
struct Progress {
    requests: u64,
    bytes: u64,
    /// The number of its first place.
    start: u64,
}

/// One of the requests that a stream has in flight.
struct Lane {
    stream: usize,
    /// `None`: it is in flight.
    due: Option<Instant>,
    began: Instant,
    needs_flush: bool,
}

impl Guest {
    /// Starts QEMU on a block node with a disk of this size.
    pub fn start(mut node: Value, size: u64, socket: &Path) -> Result<Guest> {
        node["node-name"] = "disk".into();
        Guest::connect(Export::of_qemu(&node.to_string(), socket)?, size, socket)
    }

    /// Connects to the vhost-user-blk socket of a server.
    pub fn connect(server: Export, size: u64, socket: &Path) -> Result<Guest> {
        Ok(Guest { client: BlkioClient::connect(socket)?, size, random: Rng(1), server })
    }

    /// Its QEMU, if it has one.
    pub fn qemu(&self) -> Option<Pid> {
        match &self.server {
            Export::Qemu(daemon) => Some(Pid::from_child(daemon)),
            Export::Lunfs(_) => None,
        }
    }

    /// Runs the streams for `time`, or until one of them has covered `bytes_max`.
    pub fn run(&mut self, streams: &[Stream], time: Duration, bytes_max: u64) -> Result<Completed> {
        let (began, mut completed) = (Instant::now(), Completed::default());
        let start = |_| Progress { requests: 0, bytes: 0, start: self.random.below(1 << 32) };
        let mut progress = Vec::from_iter(streams.iter().map(start));
        let lane = |stream| Lane { stream, due: Some(began), began, needs_flush: false };
        let of_stream = |(index, stream): (usize, &Stream)| vec![index; stream.depth];
        let mut lanes = Vec::from_iter(streams.iter().enumerate().flat_map(of_stream).map(lane));
        loop {
            let (now, mut timeout) = (Instant::now(), TIMEOUT);
            ensure!(now < began + time + TIMEOUT, "a request does not complete");
            for (index, lane) in lanes.iter_mut().enumerate() {
                let is_over =
                    now >= began + time || progress.iter().any(|of| of.bytes >= bytes_max);
                match lane.due.filter(|_| !is_over) {
                    Some(due) if due <= now => {
                        let stream = &streams[lane.stream];
                        (lane.due, lane.began) = (None, now);
                        lane.needs_flush = stream.flushes && !stream.lens.is_empty();
                        self.submit(index, stream, &mut progress[lane.stream]);
                    }
                    Some(due) => timeout = timeout.min(due - now),
                    None => {}
                }
            }
            if timeout == TIMEOUT && lanes.iter().all(|lane| lane.due.is_some()) {
                return Ok(completed);
            }
            let mut ended = Vec::new();
            self.client.wait_at_most(timeout, |index, _| ended.push(index))?;
            for index in ended {
                let (lane, now) = (&mut lanes[index], Instant::now());
                if std::mem::take(&mut lane.needs_flush) {
                    self.client.submit_as(index, Request::Flush);
                    continue;
                }
                let stream = &streams[lane.stream];
                lane.due = Some(now + stream.pause);
                completed.requests += 1;
                completed.latencies.extend(stream.is_counted.then(|| now - lane.began));
            }
        }
    }

    fn submit(&mut self, index: usize, stream: &Stream, progress: &mut Progress) {
        let Some(len) = stream.lens.get(progress.requests as usize % stream.lens.len().max(1))
        else {
            return self.client.submit_as(index, Request::Flush);
        };
        let unit = if stream.lens.len() == 1 { BLOCK.max(*len) } else { BLOCK };
        let at = match stream.is_sequential {
            true => progress.bytes,
            false => (progress.start + progress.requests) * STEP * unit,
        };
        let at = (at % self.size).min(self.size - len);
        progress.requests += 1;
        progress.bytes += len;
        let (percent, len) = (self.random.below(100), *len as usize);
        match percent.checked_sub(stream.reads) {
            None => self.client.submit_as(index, Request::Read { at, len }),
            Some(rest) if rest < stream.trims => self.client.trim_as(index, at, len as u64),
            Some(_) => self.client.submit_as(index, Request::Write { at, len }),
        }
    }

    pub fn flush(&mut self) -> Result<()> {
        self.client.complete(Request::Flush).map(drop)
    }
}
