//! The notes that name each guest which may be held.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::backup::{Code, Finding};
use lunfs_client::local_files::{names_in, read_note};
use lunfs_client::process::Process;
use lunfs_mover::plan::digest;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::timeout::with_timeout;
use serde::{Deserialize, Serialize};

use crate::manager::Pause;
use crate::managers::manager_of;

/// The first argument of a keeper.
pub(super) const KEEPER: &str = "--hold-guest";
/// Not in `/run/lunfs`, which only root can read.
const NOTES: &str = "/run/lunfs-held";
/// How long `status` waits for a manager to say whether a guest is still held.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Says that a guest may be in a pause.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Note {
    pub name: String,
    pub pause: Pause,
    /// The process that ends the pause.
    #[serde(rename = "shell")]
    pub keeper: u32,
}

impl Note {
    fn path(&self) -> PathBuf {
        Path::new(NOTES).join(digest(&format!("{:?} {}", self.pause, self.name)) + ".json")
    }

    /// The services for metrics and the page read it too.
    pub(super) fn write(&self) -> Result<()> {
        fs::create_dir_all(NOTES)?;
        fs::set_permissions(NOTES, fs::Permissions::from_mode(0o755))?;
        replace(&self.path(), &serde_json::to_vec(self)?, Outlives::Process)?;
        Ok(())
    }

    /// One that stays expires later.
    pub(super) fn remove(&self) {
        drop(fs::remove_file(self.path()));
    }

    /// The notes whose keepers are gone, in the order in which their pauses must end.
    pub(super) fn abandoned() -> Result<Vec<Note>> {
        let mut all = Vec::new();
        for name in names_in(NOTES, ".json")? {
            let path = Path::new(NOTES).join(name + ".json");
            let Some(text) = read_note(&path)? else { continue };
            let note: Note =
                serde_json::from_str(&text).with_context(|| path.display().to_string())?;
            let keeper = Process::with_argument(note.keeper, KEEPER)?;
            // A keeper removes its note just before it exits.
            all.extend((keeper.is_none() && read_note(&path)? == Some(text)).then_some(note));
        }
        all.sort_by_key(|note| note.pause);
        Ok(all)
    }

    /// Removes it if its guest is known to be in that pause no longer, and returns that.
    pub(super) fn expires(&self) -> bool {
        let Note { name, pause, .. } = self.clone();
        let ask = move || manager_of(&name).is_held(&name, pause).ok();
        let is_over = with_timeout(QUESTION_TIMEOUT, ask) == Some(false);
        // A new hold may have replaced it meanwhile.
        let is_own = |text: String| serde_json::to_string(self).is_ok_and(|own| own == text);
        if is_over && read_note(&self.path()).is_ok_and(|text| text.is_some_and(is_own)) {
            self.remove();
        }
        is_over
    }

    pub(super) fn finding(&self) -> Finding {
        let name = self.name.clone();
        let end = manager_of(&name).resume_command(&name, self.pause);
        let state = match self.pause {
            Pause::Suspend => "paused",
            Pause::Freeze => "frozen",
            Pause::Tasks => "locked",
        };
        Finding {
            code: Code::GuestHeld,
            what: format!("a backup or a replication may have left the guest {name} {state}"),
            advice: format!(
                "run `{end}` on its machine, or stop and start the VM. If it has left this \
                 machine, then remove {}",
                self.path().display()
            ),
            name,
            ..Finding::default()
        }
    }
}

/// A finding for each guest that this machine may have left frozen or paused.
pub fn stuck_guests() -> Result<Vec<Finding>> {
    let may_ask = rustix::process::geteuid().is_root();
    let notes = Note::abandoned()?.into_iter().filter(|note| !(may_ask && note.expires()));
    Ok(notes.map(|note| note.finding()).collect())
}
