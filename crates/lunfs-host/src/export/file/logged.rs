//! Changes that go through the volume, and therefore through the redo log.
//!
//! The entry is written while the LUN executes the change. A crash between the two leaves one
//! without the other, which is harmless: the client has no acknowledgement, and resubmits.

use std::rc::Rc;

use lunfs_core::Result;
use lunfs_core::env::Bytes;

use super::ExportedFile;
use crate::export::redo_log::{Change, RedoLog};
use crate::lun::UringLun;

impl ExportedFile {
    pub(super) async fn write_logged(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.keep_raw(at, &bytes).await?;
        let entry = self.log_change(Change::Write { at, bytes: bytes.clone() }).await?;
        let range = (at, bytes.len() as u64);
        self.apply_logged(entry, range, self.volume.data.write_within_size(self.id, at, bytes))
            .await
    }

    /// Zeroes a range and frees its space where possible. With `allocate` it is allocated instead,
    /// so that a later write there cannot run out of space.
    pub async fn zero_logged(&self, at: u64, len: u64, allocate: bool) -> Result<()> {
        let entry = self.log_change(Change::Zero { at, len, allocate }).await?;
        self.apply_logged(entry, (at, len), self.zero(at, len, allocate)).await
    }

    /// Begins the entry of a change that is about to start. `None`: logging is unavailable.
    async fn log_change(&self, change: Change) -> Result<Option<u64>> {
        let Some(log) = &self.redo_log else { return Ok(None) };
        loop {
            let ended = log.ended.notified();
            // The replay of a dead daemon's log may be running, and must come first.
            let admission = if log.owns_file() { None } else { Some(log.admission.lock().await) };
            let begun = log.begin(&change);
            drop(admission);
            match begun {
                Ok(Some(sequence)) => {
                    self.start_appending(log);
                    return Ok(Some(sequence));
                }
                Ok(None) if log.has_unflushed() => self.flush().await?,
                // The log is full of changes in flight.
                Ok(None) => ended.await,
                Err(error) => {
                    log.warn(&error);
                    return Ok(None);
                }
            }
        }
    }

    /// The task runs after those that are ready, so their entries share one system call.
    fn start_appending(&self, log: &Rc<RedoLog>) {
        if !log.try_start_appending() {
            return;
        }
        let (log, lun) = (Rc::clone(log), self.direct.clone());
        tokio::task::spawn_local(async move {
            // First, so that the LUN works meanwhile.
            lun.inspect(UringLun::submit_queued);
            log.append_queued().await;
        });
    }

    /// Applies a change. When this returns, it is in the log or durable.
    async fn apply_logged(
        &self,
        entry: Option<u64>,
        (at, len): (u64, u64),
        change: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let changed = change.await;
        let Some(log) = &self.redo_log else { return changed };
        let mut is_logged = false;
        if let Some(sequence) = entry {
            is_logged = log.wait_until_appended(sequence).await;
            log.end(sequence, changed.is_ok());
        }
        changed?;
        if is_logged {
            return if log.is_flush_due() { self.flush().await } else { Ok(()) };
        }
        // Older entries for the range must be durable too, or their replay would overwrite this
        // change.
        let last = log.last_of(at, len);
        loop {
            let ended = log.ended.notified();
            self.flush().await?;
            if log.is_durable(last) {
                return Ok(());
            }
            ended.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use lunfs_core::env::Env;
    use lunfs_core::{FileKind, FormatOptions, MountOptions, NewFile, Volume, format_volume};
    use lunfs_format::{Sizes, Timing};

    use super::*;
    use crate::export::redo_log::Client;
    use crate::lun::Access;
    use crate::machine::fence::ImageFence;
    use crate::scratch::{Scratch, block_on};
    use crate::sys::clock::HostClock;
    use crate::sys::identity::identity;
    use crate::sys::rng::HostRng;

    const CLIENT: Client = Client { pid: 7, start: 700, socket: 1 };

    async fn exported_disk(image: &Scratch, log: &Scratch) -> ExportedFile {
        let lun = UringLun::open(image.path(), Access::ReadWrite).unwrap();
        let identity = identity(false).unwrap();
        let fence = Rc::new(ImageFence::new(lun.source(), identity.clone(), Vec::new()));
        let (clock, rng) = (Rc::new(HostClock), Rc::new(HostRng::default()));
        let env = Env { lun: Rc::new(lun), fence, clock, rng };
        let (timing, sizes) = (Timing::FAST, Sizes::default());
        format_volume(
            &env,
            &FormatOptions {
                locking: lunfs_format::Locking::CompareAndWrite,
                label: "".into(),
                timing,
                sizes,
            },
        )
        .await
        .unwrap();
        let options = MountOptions { name: "a".into(), read_only: false, identity };
        let volume = Volume::mount(env, options).await.unwrap();
        let serving = Rc::clone(&volume);
        tokio::task::spawn_local(async move { serving.serve().await });
        let (kind, target) = (FileKind::File, Vec::new());
        let new = NewFile { kind, mode: 0o600, umask: 0, uid: 0, gid: 0, rdev: 0, target };
        let disk = volume.disks.create_disk(volume.root(), b"vm", new, 1 << 20).await.unwrap();
        let mut file = ExportedFile::open(&volume, disk.id, "vm".into(), false).await.unwrap();
        file.redo_log = Some(Rc::new(RedoLog::new(log.path().to_owned())));
        file.admit(Some(CLIENT)).await.unwrap();
        file
    }

    #[test]
    fn a_write_that_the_volume_has_is_acknowledged_only_with_its_entry() {
        let (image, log) = (Scratch::image("logged", 1 << 30), Scratch::image("logged-log", 0));
        block_on(async {
            let file = exported_disk(&image, &log).await;
            let log = file.redo_log.as_ref().unwrap();
            assert!(log.try_start_appending(), "so that no task appends");
            let mut write = pin!(file.write_logged(0, vec![7; 4096].into()));
            let is_applied = async {
                while file.volume.data.read(file.id, 0, 1).await.unwrap() != [7] {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                biased;
                _ = &mut write => panic!("acknowledged without its entry"),
                () = is_applied => assert!((&mut write).now_or_never().is_none()),
            }
            log.append_queued().await;
            write.await.unwrap();
            assert!(log.has_unflushed(), "it was not flushed instead");
        });
    }
}
