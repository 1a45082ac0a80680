//! Finds out what an array really does, for `lunfs probe`.
//!
//! Invariants:
//! - A LUN in use gets no command that changes anything.
//! - On any other, only the scratch block changes, and only keys of a probe are removed. So a kill
//!   at any moment harms no data, and the next probe on this machine removes what was left.
//! - No COMPARE AND WRITE is refused unless the caller asks for it: that breaks LIO.
//!
//! | module | contents |
//! |---|---|
//! | `findings` | the results, and the verdict that follows from them: no I/O |
//! | `announced` | what the LUN and this machine's settings say: reads only |
//! | `usage` | whether the LUN is in use; the remains of a killed probe |
//! | `scratch` | the scratch block, and single commands |
//! | `trial` | the order of the tests under the probe's reservation |
//! | `abort` | the preemption of a path while it writes |
//! | `fence`, `race`, `medium` | the tests: reservations; COMPARE AND WRITE; FUA, limits, UNMAP |

mod abort;
mod announced;
mod fence;
mod findings;
mod medium;
mod race;
mod scratch;
mod trial;
mod usage;

use std::path::Path;
use std::sync::Arc;

use lunfs_sys::Result;

use super::{Array, Support};
use crate::lun::{Access, Source};
use crate::machine::preflight;

pub use abort::AbortTest;
pub use findings::{Finding, Findings, Grade, Machines, Subject, Verdict};

/// How to probe.
pub struct Options<'a> {
    /// Race COMPARE AND WRITE again after the array has refused one. LIO stays broken after that.
    pub provoke: bool,
    /// Called before each step, with what it does. `false` ends the tests, and cleans up.
    pub on_step: &'a dyn Fn(&str) -> bool,
}

/// Probes an image file or a block device. Needs a tokio runtime.
///
/// # Errors
/// It cannot be opened, or does not answer.
pub async fn run(path: &Path, options: &Options<'_>) -> Result<Findings> {
    (options.on_step)("asking the device what it is");
    let mut source = Arc::new(Source::open(path, Access::ReadOnly)?);
    let mut user = preflight::user_of(&source)?.map(|user| format!("it is {user}"));
    let mut support = match usage::may_get_compares(&source) {
        true => Array::open_unless_scst(&source).await?,
        false => Array::open(&source).await?,
    };
    // Not earlier: closing a device that was open for writing makes udev examine it.
    if user.is_none() && matches!(support, Support::Array(_)) {
        match Source::open(path, Access::ReadWrite) {
            Ok(writable) => {
                source = Arc::new(writable);
                support = Array::open(&source).await?;
            }
            Err(e) => user = Some(e.to_string()),
        }
    }
    Ok(match support {
        Support::Array(array) => array.probe(user, options).await,
        Support::Lacking(why) => Findings::without_reservations(&source, why),
    })
}

impl Array {
    /// `user`: why this machine must not write to the LUN, if that is known already.
    pub(super) async fn probe(&self, user: Option<String>, options: &Options<'_>) -> Findings {
        let mut findings = Findings::default();
        let probed = async {
            let paths = self.paths_with_data().await?;
            let provisioning = self.read_announcements(&paths, &mut findings).await;
            (options.on_step)("checking that the LUN is unused");
            // First, since one gateway would not show the keys of another.
            if let Some(why) = self.agreement().await.objection() {
                findings.set(Subject::Reservations, Grade::Failed, why);
                findings.in_use = user.or(Some("a key is registered".into()));
                return Ok(());
            }
            findings.in_use = match user {
                None => self.claim_for_probe(&paths[0]).await?,
                user => user,
            };
            if findings.in_use.is_some() {
                return Ok(());
            }
            let keys = usage::keys();
            let findings = &mut findings;
            trial::Trial { array: self, paths, keys, provisioning, options, findings }.run().await
        };
        if let Err(e) = probed.await {
            findings.error = Some(e.to_string());
        }
        findings
    }
}
