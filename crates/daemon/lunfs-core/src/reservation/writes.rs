//! Writes over single paths, for intent records. Such a write must not outlast a preemption of
//! this host by passing under its next registration (R21).

use super::Registration;
use super::rules::Need;
use crate::env::{Instant, IoError, IoFuture, PathId};

/// Counts the occasions on which a path of this process may have gained its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Generation(u64);

/// Whether single-path writes may be submitted.
///
/// ```text
///  Unconfirmed --the caller has read its slot--> Confirmed --a path may gain the key--> Changing
///       ^                                                                                  |
///       +----------------------------------------------------------------------------------+
///  any state --unmount, self-fence--> Ended
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WriteState {
    #[default]
    Unconfirmed,
    Confirmed,
    Changing,
    Ended,
}

/// Keeps writes back while keys change.
pub(super) struct KeyChange<'r>(&'r Registration);

impl Drop for KeyChange<'_> {
    fn drop(&mut self) {
        self.0.next_generation(WriteState::Unconfirmed);
    }
}

impl Registration {
    /// The present generation, to be confirmed.
    pub fn generation(&self) -> Generation {
        self.generation.get()
    }

    /// The present generation, if it awaits confirmation and no other process has reserved the LUN.
    /// The reservation of a tool admits a key that was registered after its preemption.
    pub async fn generation_to_confirm(&self) -> crate::error::Result<Option<Generation>> {
        if self.write_state.get() != WriteState::Unconfirmed {
            return Ok(None);
        }
        let generation = self.generation();
        let is_reserved = matches!(self.need(&self.status().await?), Need::Wait(_));
        Ok((!is_reserved).then_some(generation))
    }

    /// Allows writes: a read that began in this generation has shown that no other host can have
    /// our position.
    pub fn confirm(&self, generation: Generation) {
        if generation == self.generation() && self.write_state.get() == WriteState::Unconfirmed {
            self.write_state.set(WriteState::Confirmed);
        }
    }

    /// Allows no write any more.
    pub fn end_writes(&self) {
        self.write_state.set(WriteState::Ended);
    }

    /// The generation in which writes are allowed now.
    pub fn writable(&self) -> Result<Generation, IoError> {
        match self.write_state.get() {
            WriteState::Confirmed => Ok(self.generation()),
            _ => Err(IoError::Failed("this host's registration is in question".into())),
        }
    }

    /// Submits a write of one logical block over a registered path, unless `generation` has ended.
    pub fn write_once(
        &self,
        generation: Generation,
        at: u64,
        data: Vec<u8>,
        until: Instant,
    ) -> Result<(PathId, IoFuture<Result<(), IoError>>), IoError> {
        if self.writable()? != generation {
            return Err(IoError::Failed("this host has registered again".into()));
        }
        let usable: Vec<PathId> = self.registered.borrow().iter().copied().collect();
        let path = self.array.best_path(&usable);
        let path = path.ok_or_else(|| IoError::Failed("no registered path is left".into()))?;
        Ok((path, self.array.write_once(path, at, data, until)))
    }

    /// Whether a path answers. No earlier command of it can take effect after that.
    pub async fn answers(&self, path: PathId) -> bool {
        self.array.registered_key(path).await.is_ok()
    }

    pub(super) fn begin_key_change(&self) -> KeyChange<'_> {
        assert!(
            self.write_state.get() != WriteState::Changing,
            "one task changes our keys at a time"
        );
        self.next_generation(WriteState::Changing);
        KeyChange(self)
    }

    fn next_generation(&self, write_state: WriteState) {
        self.generation.set(Generation(self.generation.get().0 + 1));
        if self.write_state.get() != WriteState::Ended {
            self.write_state.set(write_state);
        }
    }
}
