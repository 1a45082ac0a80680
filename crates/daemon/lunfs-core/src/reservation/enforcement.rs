//! Tests by writes that the array does what its list of keys says.
//!
//! LIO admits by initiator, not by path: any new registration of the initiator admits all its paths
//! in a portal group, and any removal, even of an old session, ends that. A changed key does
//! neither.

use futures_util::future::join_all;
use lunfs_format::ReservationKey;

use super::{ATTEMPTS, PathKeys, RETRY_PAUSE, Registration};
use crate::env::{IoError, PathId};
use crate::error::{Error, Kind, Result};

const NOT_ENFORCED: &str = "the array admits writes of this machine before it has registered, so \
     it cannot fence a machine; nothing was changed. Run `lunfs probe` and send its report to the \
     vendor, or use `lunfs tune --fence local` for one machine";

/// What became of a write on a path without a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TestWrite {
    Refused,
    /// Under an unchanged reservation.
    Admitted,
    /// None was sent, since the LUN has no reservation.
    Unreserved,
    Unknown,
}

impl Registration {
    /// The keys under which the array admits this machine, besides those of its paths.
    pub async fn keys_of_initiator(&self) -> Result<Vec<ReservationKey>> {
        Ok(self.array.keys_of_initiator().await?)
    }

    /// Fails if the array admits a write on a path without a key, although the LUN is reserved. A
    /// fence would not hold there. A machine without any key must see a refusal. `paths`: as found
    /// by `survey`.
    pub async fn ensure_enforced(&self, paths: &PathKeys) -> Result<()> {
        let is_stranger = paths.iter().all(|(_, key)| key.is_none());
        for _ in 0..ATTEMPTS {
            let (mut is_tested, mut is_suspect) = (!is_stranger, false);
            for (path, _) in paths.iter().filter(|(_, key)| key.is_none()) {
                let mut result = self.test_write(*path).await;
                // Twice: the reservation may have been missing for a moment.
                if result == TestWrite::Admitted {
                    result = self.test_write(*path).await;
                    is_suspect |= result == TestWrite::Unknown;
                }
                if result == TestWrite::Admitted {
                    return Err(Error::new(Kind::Unsupported, NOT_ENFORCED));
                }
                is_tested |= result != TestWrite::Unknown;
            }
            if is_tested && !is_suspect {
                return Ok(());
            }
            self.clock.sleep(RETRY_PAUSE).await;
        }
        let why = "the array neither admits nor refuses a test write, so its fence is untested; \
                   nothing was changed. Check the paths, and try again";
        Err(Error::new(Kind::Io, why))
    }

    async fn test_write(&self, path: PathId) -> TestWrite {
        let Ok(before) = self.status().await else { return TestWrite::Unknown };
        if before.reservation.is_none() {
            return TestWrite::Unreserved;
        }
        match self.array.test_write(path).await {
            Err(IoError::Refused(_)) => TestWrite::Refused,
            Ok(())
                if self.array.registered_key(path).await == Ok(None)
                    && self.status().await.is_ok_and(|after| after == before) =>
            {
                TestWrite::Admitted
            }
            Ok(()) | Err(_) => TestWrite::Unknown,
        }
    }

    /// Unregisters a path whose writes are refused in spite of our key, so that it is registered
    /// anew. Returns whether there was one. `listed`: the registrations of all machines. The
    /// caller may register (R15).
    pub(super) async fn unregister_refused_path(&self, listed: usize) -> Result<bool> {
        let paths: Vec<PathId> = self.registered.borrow().iter().copied().collect();
        let answers = join_all(paths.iter().map(|path| self.array.test_write(*path))).await;
        let mut answers = paths.into_iter().zip(answers);
        let refused = answers.find(|(_, answer)| matches!(answer, Err(IoError::Refused(_))));
        let Some((path, _)) = refused else { return Ok(false) };
        if listed == 1 {
            // The reservation would end with it (R17). LIO admits the last registrant anyway.
            return Ok(true);
        }
        let _change = self.begin_key_change();
        self.registered.borrow_mut().remove(&path);
        // One path at a time: the key on the others keeps the reservation. A crash before it is
        // registered again is that of any host.
        self.array.unregister(path, self.key()).await?;
        Ok(true)
    }
}
