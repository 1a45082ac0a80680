//! How the hosts of a volume change locks: the option of `format` and `tune`, and its default.

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::errln;
use lunfs_format::Locking;

use crate::source::sharing::MaybeArray;

/// The locking of a volume for several machines.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LockingMethod {
    /// By the array's COMPARE AND WRITE, which must be atomic
    CompareAndWrite,
    /// By intent records and the reservation, on any array. Versions without this option cannot
    /// open such a volume
    Intents,
}

/// The flag that overrides the refusal of a locking that is known to fail.
#[derive(Args, Clone, Copy, Default)]
pub struct Override {
    /// Let several machines lock by compare-and-write on LIO or SCST, although two of them can then
    /// get one lock, or the array can hang
    #[arg(long)]
    pub allow_unsafe_locking: bool,
}

/// Chooses intent records unless the array's COMPARE AND WRITE is known to be sound and passes its
/// tests. All hosts are excluded.
pub async fn choose(
    array: &MaybeArray,
    wanted: Option<LockingMethod>,
    flag: Override,
) -> Result<Locking> {
    let array = match (array, wanted) {
        (Err(why), Some(LockingMethod::Intents)) => refuse!(
            Unsupported,
            "intent records need a volume that is fenced by reservations, but {why}; no data was \
             changed"
        ),
        (Err(_), _) => return Ok(Locking::CompareAndWrite),
        (Ok(_), Some(LockingMethod::Intents)) => return Ok(Locking::Intents),
        (Ok(array), None) if array.doubt_about_compare_and_write().is_some() => {
            return Ok(Locking::Intents);
        }
        (Ok(array), _) => array,
    };
    if array.is_unsound(Locking::CompareAndWrite)
        && !flag.allow_unsafe_locking
        && let Some(why) = array.doubt_about_compare_and_write()
    {
        refuse!(
            Unsupported,
            "{why}; no data was changed. Use `--locking intents`, or accept the risk with \
             --allow-unsafe-locking"
        );
    }
    let _wait = lunfs_sys::waits::begin("the array to pass the test of its COMPARE AND WRITE");
    let fault = match array.test_compare_and_write().await? {
        None => array.race_compare_and_write().await?,
        fault => fault,
    };
    let Some(fault) = fault else { return Ok(Locking::CompareAndWrite) };
    if wanted.is_some() {
        refuse!(
            Unsupported,
            "this array cannot lock by compare-and-write: {fault}; no data was changed. Use \
             `--locking intents`"
        );
    }
    errln!("the array has failed a test, so locks use intent records: {fault}");
    Ok(Locking::Intents)
}
