//! What a volume assumes of its array: the options of `format` and `tune`, and the test of the
//! abort.

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_api::reply::Assumptions;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::errln;
use lunfs_format::{Abort, Trust};
use lunfs_host::array::Array;
use lunfs_host::array::probe::AbortTest;

/// What to do about the array's abort.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AbortChoice {
    /// Rely on it if it passes a test, which needs two SCSI paths. On some arrays, that stalls all
    /// their LUNs on this machine for minutes
    Test,
    /// Rely on it without a test. If it is faulty, a takeover can corrupt the volume
    Trust,
    /// Wait for late writes in every takeover
    Distrust,
}

/// What a restart of the array does to its write cache.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WriteCache {
    /// It is lost, if the array reports one. A host that loses all paths with unflushed writes
    /// fences itself
    Volatile,
    /// It survives, as with a battery. If that is untrue, writes are lost without an error
    Protected,
}

/// The options.
#[derive(Args, Clone, Copy)]
pub struct TrustOptions {
    /// Whether a takeover relies on the array to abort the writes of a fenced machine, instead of
    /// waiting for them [default: unchanged; a new fence gets the test where that is harmless]
    #[arg(long, value_enum)]
    pub abort: Option<AbortChoice>,
    /// What a restart of the array does to its write cache [default: unchanged; volatile at first]
    #[arg(long, value_enum)]
    pub write_cache: Option<WriteCache>,
}

impl TrustOptions {
    /// Refuses options that would have no effect. `array`: the one that is to fence the volume.
    pub fn ensure_applicable(self, array: Option<&Array>) -> Result<()> {
        if array.is_none() && (self.abort.is_some() || self.write_cache.is_some()) {
            refuse!(
                Invalid,
                "--abort and --write-cache need a volume that is fenced by reservations; no data \
                 was changed"
            );
        }
        let relies = matches!(self.abort, Some(AbortChoice::Test | AbortChoice::Trust));
        match array.and_then(Array::why_no_abort).filter(|_| relies) {
            Some(why) => {
                refuse!(Unsupported, "{why}, so the fence must rest on time; no data was changed")
            }
            None => Ok(()),
        }
    }

    /// The trust after what the administrator has declared.
    pub fn applied_to(self, before: Trust) -> Trust {
        let abort = match self.abort {
            Some(AbortChoice::Trust) => Abort::Trusted,
            Some(AbortChoice::Distrust) => Abort::Distrusted,
            Some(AbortChoice::Test) | None => before.abort,
        };
        let declared = self.write_cache.map(|cache| cache == WriteCache::Protected);
        Trust { abort, has_protected_cache: declared.unwrap_or(before.has_protected_cache) }
    }

    /// Tests the abort, unless an administrator has decided about it, and records the result in
    /// `trust`. Returns the fault that it has found. All hosts are excluded.
    pub async fn test_abort(self, array: &Array, trust: &mut Trust) -> Result<Option<String>> {
        let is_requested = self.abort == Some(AbortChoice::Test);
        if !is_requested && matches!(trust.abort, Abort::Trusted | Abort::Distrusted) {
            return Ok(None);
        }
        match array.test_abort(is_requested).await? {
            AbortTest::Passed => trust.abort = Abort::Tested,
            AbortTest::Failed(what) => {
                trust.abort = Abort::Distrusted;
                return Ok(Some(format!(
                    "in a test, {what} (`--abort distrust` admits this array, with a fence that \
                     rests on time)"
                )));
            }
            AbortTest::Skipped(why) if is_requested => refuse!(
                Unsupported,
                "the abort cannot be tested: {why}; no data was changed. If the vendor vouches for \
                 it, use `--abort trust`"
            ),
            AbortTest::Skipped(_) if array.why_no_abort().is_some() => {}
            AbortTest::Skipped(why) => errln!("the abort was not tested: {why}"),
        }
        Ok(None)
    }
}

/// The array's write cache and its consequence, for people.
pub fn describe_cache(assumptions: &Assumptions) -> &str {
    match assumptions.write_cache.as_str() {
        "volatile" => {
            "volatile: a host that loses all paths with unflushed writes fences itself. If it \
             survives a restart of the array, run `lunfs tune --write-cache protected`"
        }
        "protected" => "declared to survive a restart of the array",
        "none" => "the array reports no volatile one",
        other => other,
    }
}
