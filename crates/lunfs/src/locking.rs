//! How the hosts of a volume change locks: the option of `format` and `tune`, and its default.

use anyhow::{Result, bail};
use clap::ValueEnum;
use lunfs_format::Locking;
use lunfs_host::array::Array;

use crate::sharing::MaybeArray;

/// The locking of a volume for several machines.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LockingMethod {
    /// By the array's COMPARE AND WRITE, which must be atomic
    CompareAndWrite,
    /// By intent records and the reservation, on any array. Versions without this option cannot
    /// open such a volume
    Intents,
}

/// A method, and why the array's command is not used, unless the administrator has said so.
#[derive(Default)]
pub struct Choice {
    /// The method.
    pub locking: Locking,
    /// The reason for intent records.
    pub why: Option<String>,
}

/// Chooses intent records unless the array's COMPARE AND WRITE is known to be sound and passes its
/// tests. All hosts are excluded.
pub async fn choose(array: &MaybeArray, wanted: Option<LockingMethod>) -> Result<Choice> {
    let array = match (array, wanted) {
        (Err(why), Some(LockingMethod::Intents)) => bail!(
            "intent records need a volume that is fenced by reservations, but {why}; no data was \
             changed"
        ),
        (Err(_), _) => return Ok(Choice::default()),
        (Ok(array), _) => array,
    };
    let intents = |why| Ok(Choice { locking: Locking::Intents, why });
    match (wanted, array.doubt_about_compare_and_write()) {
        (Some(LockingMethod::Intents), _) => intents(None),
        (None, Some(doubt)) => intents(Some(doubt)),
        _ => match (fault_of(array).await?, wanted) {
            (None, _) => Ok(Choice::default()),
            (Some(fault), None) => intents(Some(fault)),
            (Some(fault), Some(_)) => bail!(
                "this array cannot lock by compare-and-write: {fault}; no data was changed. Use \
                 `--locking intents`"
            ),
        },
    }
}

async fn fault_of(array: &Array) -> Result<Option<String>> {
    Ok(array.test_compare_and_write().await?)
}
