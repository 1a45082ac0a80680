//! Holds a guest still for a snapshot, and lets it go on however this process ends.
//!
//! ```text
//! lock -> describe -> tasks -> freeze -> suspend -> work -> resume -> thaw -> tasks -> unlock
//! ```
//!
//! Invariants:
//! - No pause begins without the VM's lock, which lasts until the pause has ended.
//! - One `keeper` begins and ends all pauses, so an end never overtakes its beginning.
//! - A pause that was refused is not ended: it may be that of another program.
//! - One of the `notes` names each guest that may be held. One whose keeper is gone shows in
//!   `status`, and the next hold of that VM ends its pause first.

mod keeper;
mod notes;

use anyhow::{Context, Error, Result};
use lunfs_api::backup::Finding;
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::terminal::out::errln;

pub use self::keeper::keep_if_asked;
use self::keeper::{Answers, Keeper, Order};
use self::notes::Note;
pub use self::notes::stuck_guests;
use crate::manager::{Outcome, Pause};
use crate::managers::manager_of;
use crate::records::Lock;
use crate::vm::Vm;

/// A VM whose lock has been asked for.
pub struct Hold<'a> {
    /// The VM as it is under the lock.
    pub vm: &'a Vm,
    /// The lock, or why it was not taken.
    pub lock: &'a Result<Lock>,
}

/// How a guest was held.
#[derive(Default)]
pub struct Held {
    /// Its file systems were frozen during the whole work.
    pub was_frozen: bool,
    /// Why it may still be frozen or paused. The run must fail for that, but its work is sound.
    pub stuck: Option<Error>,
}

/// Fails unless the manager has done what was asked for a pause.
fn ensure_done(answers: &Result<Answers>, wanted: Pause) -> Result<()> {
    let answers = answers.as_ref().map_err(|why| refusal!(Failed, "{why:#}"))?;
    // Without an answer of its own, the last one tells why.
    match answers.iter().find(|(pause, _)| *pause == wanted).or(answers.last()) {
        Some((pause, Ok(Outcome::Done))) if *pause == wanted => Ok(()),
        Some((_, Ok(Outcome::Refused(why)) | Err(why))) => refuse!(Failed, "{why}"),
        _ => refuse!(Failed, "the guest has gone on too early"),
    }
}

impl Hold<'_> {
    /// Does `work` while the guest is frozen, if it can be. With `suspends`, the guest also stands
    /// still, or the work is not done. A guest that another has paused or frozen stays so.
    pub fn during(self, suspends: bool, work: impl FnOnce() -> Result<()>) -> Result<Held> {
        let earlier = self.end_earlier_pauses().err();
        let name = &self.vm.name;
        let is_running = !self.vm.is_absent && manager_of(name).is_running(name)?;
        let freezes = is_running && self.vm.has_agent && earlier.is_none();
        let suspends = is_running && suspends;
        if !freezes && !suspends {
            return work().map(|()| Held { was_frozen: false, stuck: earlier });
        }
        let mut pauses = vec![Pause::Tasks];
        if freezes {
            pauses.push(Pause::Freeze);
        }
        if suspends {
            pauses.push(Pause::Suspend);
        }
        let (keeper, begun) = match self.start(&Order { name: name.clone(), pauses, left: vec![] })
        {
            Ok(mut keeper) => {
                let begun = keeper.begun();
                (Some(keeper), begun)
            }
            Err(why) => (None, Err(why)),
        };
        let mut done = self.ensure_same_drives();
        let why = "its disks on several volumes have no common instant, since it cannot be paused";
        if suspends {
            done = done.and(ensure_done(&begun, Pause::Suspend).context(why));
        }
        done = done.and_then(|()| work());
        let ended = keeper.map_or(Ok(Answers::new()), Keeper::end);
        let has_lapsed = (Pause::Suspend, Ok(Outcome::Lapsed));
        if ended.as_ref().is_ok_and(|all| all.contains(&has_lapsed)) {
            done = done.and(ensure_done(&ended, Pause::Suspend).context(why));
        }
        let frozen = ensure_done(&begun, Pause::Freeze).and(ensure_done(&ended, Pause::Freeze));
        if freezes && let Err(why) = &frozen {
            errln!("the snapshot is as after a power loss: {why:#}");
        }
        match (done, self.ensure_released(&ended).err().or(earlier)) {
            (Err(error), Some(stuck)) => Err(error.context(stuck)),
            (done, stuck) => done.map(|()| Held { was_frozen: frozen.is_ok(), stuck }),
        }
    }

    fn start(&self, order: &Order) -> Result<Keeper> {
        let lock = self.lock.as_ref().map_err(|why| refusal!(Failed, "{why:#}"))?;
        lock.admit_manager()?;
        Keeper::start(order, lock)
    }

    /// Proxmox VE could change a VM just before [`Pause::Tasks`].
    fn ensure_same_drives(&self) -> Result<()> {
        let Vm { name, vmid, files, .. } = self.vm;
        require!(
            vmid.is_none() || manager_of(name).describe(name)?.files == *files,
            Busy,
            "its drives have just changed; repeat the command"
        );
        Ok(())
    }

    /// The notes of the pauses that no keeper is going to end.
    fn left(&self) -> Result<Vec<Note>> {
        let mut all = Note::abandoned()?;
        all.retain(|note| note.name == self.vm.name && !note.expires());
        Ok(all)
    }

    /// Fails if a keeper has left the guest in a pause.
    fn ensure_released(&self, ended: &Result<Answers>) -> Result<()> {
        let Some(note) = self.left()?.into_iter().next() else { return Ok(()) };
        let Finding { what, advice, .. } = note.finding();
        let why = ensure_done(ended, note.pause).err().map(|why| format!(" ({why})"));
        refuse!(Failed, "{what}{}: {advice}", why.unwrap_or_default())
    }

    /// Ends the pauses that an earlier run has left.
    fn end_earlier_pauses(&self) -> Result<()> {
        let left = Vec::from_iter(self.left()?.iter().map(|note| note.pause));
        if left.is_empty() {
            return Ok(());
        }
        let order = Order { name: self.vm.name.clone(), left, ..Order::default() };
        let ended = self.start(&order).and_then(|mut keeper| keeper.begun().and(keeper.end()));
        self.ensure_released(&ended)
    }
}
