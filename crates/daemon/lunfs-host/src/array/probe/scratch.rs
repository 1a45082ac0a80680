//! The scratch block, which no volume uses, and single commands on chosen paths.

use std::sync::Arc;

use futures_util::future::join_all;
use lunfs_core::env::IoError;
use lunfs_sys::{boottime, random_bytes};

use crate::array::path::Path;
use crate::array::paths::{TIMEOUT, no_path};
use crate::array::protocol::Blocks;
use crate::array::self_test::SCRATCH_BLOCK;
use crate::array::{Array, Command, Outcome};

/// The start of everything that a probe writes.
const MARK: &[u8] = b"written by lunfs probe";
/// The most paths that are tested.
const PATHS_MAX: usize = 8;

/// Starts a command, which is repeated after unit attentions.
pub fn send(path: &Arc<Path>, command: Command) -> impl Future<Output = Outcome> + use<> {
    let sent = path.run(boottime() + command.timeout + TIMEOUT, move |it| Ok(it.send(&command)));
    async { sent.await.unwrap_or_else(|e| Outcome::InDoubt(e.to_string())) }
}

/// Sends a command that is expected to succeed.
pub async fn call(path: &Arc<Path>, command: Command) -> Result<Vec<u8>, IoError> {
    path.result(&command, send(path, command.clone()).await)
}

pub fn is_stamp(block: &[u8]) -> bool {
    block.starts_with(MARK)
}

pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl Array {
    /// The paths that lead to this LUN and carry data now. Fails if there is none.
    pub(super) async fn paths_with_data(&self) -> Result<Vec<Arc<Path>>, IoError> {
        let (all, ping) = (self.paths.refresh(), self.properties.protocol.ping());
        let job = self.as_query(move |path: &Path| path.is_accepted(&ping));
        let answers =
            join_all(all.iter().map(|it| it.run(boottime() + TIMEOUT, job.clone()))).await;
        let error = answers.iter().find_map(|answer| answer.clone().err());
        let working = all.into_iter().zip(answers).filter(|(_, answer)| answer.is_ok());
        let paths: Vec<_> = working.map(|(path, _)| path).take(PATHS_MAX).collect();
        match paths.is_empty() {
            true => Err(error.unwrap_or_else(no_path)),
            false => Ok(paths),
        }
    }

    /// The first block of the LUN within the scratch block of a volume.
    pub(super) fn scratch(&self) -> Blocks {
        Blocks::of(SCRATCH_BLOCK.offset(), self.block_size(), self.block_size())
    }

    /// New contents for it, which differ from all earlier ones.
    pub(super) fn stamp(&self) -> Vec<u8> {
        let mut block = [MARK, &random_bytes::<16>()].concat();
        block.resize(self.block_size(), 0);
        block
    }

    pub(super) fn scratch_write(&self, data: Vec<u8>, fua: bool) -> Command {
        self.properties.protocol.write(self.scratch(), data, fua)
    }

    pub(super) async fn read_scratch(&self, path: &Arc<Path>) -> Result<Vec<u8>, IoError> {
        let block = call(path, self.properties.protocol.read(self.scratch())).await?;
        match block.len() == self.block_size() {
            true => Ok(block),
            false => Err(IoError::Failed(format!("a read on {} was short", path.name.device))),
        }
    }

    /// Writes the scratch block durably, also if the array's FUA does not work.
    pub(super) async fn restore_scratch(
        &self,
        path: &Arc<Path>,
        data: Vec<u8>,
    ) -> Result<(), IoError> {
        call(path, self.scratch_write(data, false)).await?;
        let flush = self.properties.protocol.flush();
        match send(path, flush.clone()).await {
            Outcome::Unsupported(_) => Ok(()),
            other => path.result(&flush, other).map(drop),
        }
    }
}
