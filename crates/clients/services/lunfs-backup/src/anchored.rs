//! Reads an anchored disk. That has no snapshots, so the result counts only if no guest has had the
//! disk meanwhile. A guest may start at any time: it needs longer to do so than a look at the disk.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::request::{self, Protocol};
use lunfs_api::transfer::TransferStep;
use lunfs_client::disk::{Disk, unique};
use lunfs_client::failure::require;
use lunfs_mover::job::Pace;
use lunfs_mover::traits::{self, Scope};
use lunfs_mover::{nbd, pipeline};
use lunfs_operations::stored::Stored;
use lunfs_restic::format::{BlobKind, Node};
use lunfs_restic::id::Id;
use lunfs_restic::writer::Writer;
use lunfs_rules::disk_state::Operation;

use crate::manifest::{Layout, Proof, chunk_for, content};

const LOOK_PERIOD: Duration = Duration::from_millis(100);
/// No guest boots, writes and stops in this time.
const UNSEEN_MAX: Duration = Duration::from_secs(3);

/// Fails if a guest has a disk. Only guests of this host refuse the first of these operations, and
/// only those of the others the second.
fn ensure_idle(disk: &Disk) -> Result<()> {
    let checked = disk.check(Operation::Start).and_then(|()| disk.check(Operation::UnlinkOne));
    checked.context("it is anchored, and can be read only while all its guests are stopped")
}

/// Fails if something may have written the disk before `done` has ended.
fn watch(disk: &Disk, done: &Receiver<()>) -> Result<()> {
    let mut asked = Instant::now();
    loop {
        let is_over = done.recv_timeout(LOOK_PERIOD) != Err(RecvTimeoutError::Timeout);
        let before = std::mem::replace(&mut asked, Instant::now());
        ensure_idle(disk)?;
        require!(before.elapsed() < UNSEEN_MAX, Failed, "a guest may have had it meanwhile");
        if is_over {
            return Ok(());
        }
    }
}

fn read_chunks(
    disk: &Disk,
    writer: &Writer<'_>,
    pace: &Pace,
    is_spoilt: &dyn Fn() -> bool,
) -> Result<(u64, Vec<Id>)> {
    let socket = format!("/run/lunfs/{}", unique("backup-"));
    disk.call(request::Export {
        protocol: Protocol::Nbd,
        path: disk.path(),
        socket: socket.clone(),
        read_only: true,
        shared: true,
        raw: true,
        managed: true,
        snapshot: None,
        since: None,
        queues: None,
        uid: None,
        gid: None,
        mode: None,
        mount_id: None,
        incoming: false,
        tpm: false,
        pid_file: None,
    })?;
    let read = || {
        let server = nbd::Server::at(socket.as_ref())?;
        let chunk = chunk_for(server.size)?;
        pace.begin(TransferStep::Copying, server.size);
        let store = |at: u64| {
            let len = chunk.min(server.size - at);
            pace.admit(len)?;
            let mut bytes = vec![0; len as usize];
            for (number, part) in (0..).zip(bytes.chunks_mut(pipeline::PIECE as usize)) {
                server.read(at + number * pipeline::PIECE, part)?;
            }
            pace.advance(len, len);
            writer.add(BlobKind::Data, &bytes)
        };
        let mut ids = Vec::new();
        pipeline::run((0..server.size).step_by(chunk as usize).map(Ok), store, |id| {
            require!(!is_spoilt(), Busy, "a guest has started");
            ids.push(id);
            Ok(())
        })?;
        Ok((server.size, ids))
    };
    let read = read();
    // It also ends by itself.
    drop(disk.call(request::Unexport { socket: Some(socket), path: None, force: true }));
    read
}

/// Stores all chunks of a disk.
pub fn read(disk: &Disk, writer: &Writer<'_>, pace: &Pace) -> Result<(Stored, Layout)> {
    ensure_idle(disk)?;
    let (size, ids) = std::thread::scope(|scope| {
        let (reading, done) = channel();
        let watcher = scope.spawn(move || watch(disk, &done));
        let read = read_chunks(disk, writer, pace, &|| watcher.is_finished());
        drop(reading);
        watcher.join().expect("it does not panic").and(read)
    })?;
    let chunk = chunk_for(size)?;
    let traits = traits::of(disk, Scope::Other)?;
    let (uid, gid, mode) = traits.access;
    let content = Some(content(writer, chunk, ids.clone())?);
    let node = Node { size, content, uid, gid, mode: mode & 0o777, ..Node::default() };
    let stored = Stored {
        serial: disk.serial()?,
        is_raw: true,
        traits: Some(traits),
        is_anchored: true,
        ..Stored::default()
    };
    Ok((stored, Layout { node, ids, chunk, proof: Proof::Whole }))
}
