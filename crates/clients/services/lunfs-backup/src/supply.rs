//! Serves a disk in a backup to a daemon. It takes no lock, so restic may prune meanwhile: a read
//! that finds its pack gone fails, and the daemon's next process loads the new index.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use lunfs_api::source::{Description, Origin};
use lunfs_cli::backup::Supply;
use lunfs_client::failure::{refuse, require};
use lunfs_mover::supply::{Daemon, Image};
use lunfs_restic::format::{BlobKind, Node};
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_sys::locked;

use crate::manifest::{Layout, zeroes};
use crate::{pin, variables};

/// Chunks that stay in memory, if one has several pieces.
const CHUNKS_MAX: usize = 4;

/// Empty until it is read.
type Chunk = Arc<Mutex<Vec<u8>>>;

struct Chunks<'a> {
    index: &'a Index<'a>,
    size: u64,
    chunk: u64,
    ids: Vec<Id>,
    zero: Id,
    recent: Mutex<VecDeque<(Id, Chunk)>>,
}

impl Chunks<'_> {
    fn shared(&self, id: Id) -> Chunk {
        let mut recent = locked(&self.recent);
        let known =
            recent.iter().find(|(other, _)| *other == id).map(|(_, chunk)| Arc::clone(chunk));
        known.unwrap_or_else(|| {
            recent.truncate(CHUNKS_MAX - 1);
            let chunk = Chunk::default();
            recent.push_front((id, Arc::clone(&chunk)));
            chunk
        })
    }
}

impl Image for Chunks<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    /// Each chunk is verified against its hash.
    fn identity(&self) -> Result<u64> {
        Ok(0)
    }

    fn zeroes_end(&self, at: u64) -> Result<u64> {
        let first = at / self.chunk;
        let count = self.ids[first as usize..].iter().take_while(|id| **id == self.zero).count();
        Ok(at.max((first + count as u64) * self.chunk))
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (id, from) = (self.ids[(at / self.chunk) as usize], at % self.chunk);
        let shared = self.shared(id);
        let mut chunk = locked(&shared);
        if chunk.is_empty() {
            *chunk = self.index.read(BlobKind::Data, id)?;
        }
        require!(
            chunk.len() as u64 == self.chunk.min(self.size - (at - from)),
            Unsupported,
            "a chunk has another size"
        );
        bytes.copy_from_slice(&chunk[from as usize..][..bytes.len()]);
        Ok(())
    }
}

/// Serves the source, or releases it.
pub fn run(options: &Supply) -> Result<()> {
    let source: Description = serde_json::from_str(&options.description)?;
    let Origin::Backup(stored) = &source.origin else { refuse!(Failed, "it is no backup") };
    let daemon = Daemon::of(&source)?;
    daemon.conclude(&pin::with_repository(stored, |repository| {
        if options.release {
            return pin::remove(repository, stored);
        }
        let mut index = Index::load(repository)?;
        index.elsewhere = variables::elsewhere;
        // The daemon compares the size.
        let Layout { node: Node { size, .. }, ids, chunk, .. } = pin::layout(&index, stored)?;
        let image = Chunks {
            index: &index,
            size,
            chunk,
            ids,
            zero: zeroes(chunk),
            recent: Mutex::default(),
        };
        daemon.serve(&image, &options.point, source.rate)
    }));
    Ok(())
}
