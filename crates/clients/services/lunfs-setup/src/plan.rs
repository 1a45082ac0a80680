//! Decides which steps are taken, kept or undone, and notes those that were taken.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::local_files::read;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_vm::setup::{Action, Found, Scope, Step};
use serde::{Deserialize, Serialize};

use crate::actions;
use crate::steps::Request;

const JOURNAL: &str = "/var/lib/lunfs/setup.json";
/// Stands for the machine in the journal.
const MACHINE: &str = "";
/// The steps without which no other may be taken.
const OF_MOUNT: usize = 2;

/// How far a step has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Progress {
    Begun,
    Done,
}

/// The steps that were taken, by mount point and key.
type Journal = BTreeMap<String, BTreeMap<String, Progress>>;

/// What happens to a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing needs to.
    Fine,
    /// These actions take it, or undo it.
    Change(Vec<Action>),
    /// The machine stays as it is, for this reason.
    Kept(String),
}

/// A step in a plan.
pub struct Planned {
    /// The step.
    pub step: Step,
    /// What happens to it.
    pub verdict: Verdict,
}

/// The steps for one volume. No other plan is made on this machine while it exists.
pub struct Plan {
    /// In the order in which they are taken.
    pub steps: Vec<Planned>,
    /// The machine has libvirt or Proxmox VE.
    pub has_manager: bool,
    /// See [`lunfs_vm::setup::Needs::shared_user`].
    pub shared_user: Option<&'static str>,
    point: String,
    is_undo: bool,
    journal: Journal,
    _lock: fs::File,
}

fn to_take(step: &Step, progress: Option<Progress>) -> Verdict {
    let is_lasting = step.scope != Scope::Boot;
    match (&step.found, progress) {
        (Found::Conflict(why) | Found::Disabled(why), _) => Verdict::Kept(why.clone()),
        // Its last actions may be missing.
        (Found::InPlace, Some(Progress::Begun)) if is_lasting => {
            Verdict::Change(step.actions.clone())
        }
        (Found::InPlace | Found::Needless, _) | (Found::Unknown, Some(Progress::Done)) => {
            Verdict::Fine
        }
        (Found::Absent, Some(Progress::Done)) if is_lasting => {
            Verdict::Kept("it was changed after the last setup".into())
        }
        (Found::Absent | Found::Unknown, _) => Verdict::Change(step.actions.clone()),
    }
}

fn to_undo(step: &Step, progress: Option<Progress>, is_last_volume: bool) -> Verdict {
    match (&step.found, progress) {
        (Found::Conflict(why), _) => Verdict::Kept(why.clone()),
        (Found::Absent | Found::Needless | Found::Unknown, _) => Verdict::Fine,
        (_, None) => Verdict::Kept("it was there before".into()),
        _ if step.scope == Scope::Machine && !is_last_volume => {
            Verdict::Kept("another volume needs it".into())
        }
        _ if step.reversal.is_empty() => Verdict::Kept("other machines may need it".into()),
        _ => Verdict::Change(step.reversal.clone()),
    }
}

fn is_there(found: &Found) -> bool {
    matches!(found, Found::InPlace | Found::Disabled(_))
}

fn lock() -> Result<fs::File> {
    let dir = Path::new(JOURNAL).with_file_name("");
    fs::create_dir_all(&dir)?;
    let lock = fs::File::create(Path::new(JOURNAL).with_extension("lock"))?;
    require!(lock.try_lock().is_ok(), Busy, "another `lunfs setup` runs on this machine");
    Ok(lock)
}

impl Plan {
    /// Examines the machine. `is_last_volume`: it has no other one.
    pub fn new(request: &Request<'_>, is_undo: bool, is_last_volume: bool) -> Result<Plan> {
        let lock = lock()?;
        let journal = read(JOURNAL)?.map(|text| serde_json::from_str(&text)).transpose();
        let journal = journal.with_context(|| format!("{JOURNAL} is damaged: remove it"))?;
        let (steps, needs) = request.steps()?;
        for step in &steps[..OF_MOUNT] {
            if let Found::Conflict(why) = &step.found {
                refuse!(Exists, "{why}; nothing was done");
            }
        }
        let mut plan = Plan {
            steps: Vec::new(),
            has_manager: needs.is_some(),
            shared_user: needs.and_then(|needs| needs.shared_user),
            point: request.volume.point.into(),
            is_undo,
            journal: journal.unwrap_or_default(),
            _lock: lock,
        };
        for step in steps {
            let progress = plan.journal.get(plan.owner(&step)).and_then(|all| all.get(&step.key));
            let verdict = match is_undo {
                true => to_undo(&step, progress.copied(), is_last_volume),
                false => to_take(&step, progress.copied()),
            };
            plan.steps.push(Planned { step, verdict });
        }
        if is_undo {
            // The mount comes first: if it is in use, nothing else is undone.
            plan.steps.reverse();
            plan.steps.sort_by_key(|planned| planned.step.key != "mount");
        } else {
            plan.keep_dependents()?;
        }
        Ok(plan)
    }

    /// A step that lasts until the next boot starts what the one before it has set up.
    fn keep_dependents(&mut self) -> Result<()> {
        for index in 1..self.steps.len() {
            let is_start = self.steps[index].step.scope == Scope::Boot;
            if let Verdict::Kept(why) = self.steps[index - 1].verdict.clone()
                && is_start
                && !matches!(self.steps[index - 1].step.found, Found::Disabled(_))
                && self.steps[index].verdict != Verdict::Fine
            {
                require!(
                    index >= OF_MOUNT,
                    Invalid,
                    "{} has lost its line in /etc/fstab; nothing was done. Mount it, or begin \
                     again with --undo",
                    self.point
                );
                self.steps[index].verdict = Verdict::Kept(why);
            }
        }
        Ok(())
    }

    fn owner(&self, step: &Step) -> &str {
        if step.scope == Scope::Machine { MACHINE } else { &self.point }
    }

    /// Whether it would change anything.
    pub fn has_changes(&self) -> bool {
        self.steps.iter().any(|planned| matches!(planned.verdict, Verdict::Change(_)))
    }

    fn note(&mut self, step: &Step, progress: Option<Progress>) -> Result<()> {
        let all = self.journal.entry(self.owner(step).into()).or_default();
        match progress {
            Some(progress) => all.insert(step.key.clone(), progress),
            None => all.remove(&step.key),
        };
        let text = serde_json::to_vec_pretty(&self.journal)?;
        replace(JOURNAL.as_ref(), &text, Outlives::Boot).map(drop).context(JOURNAL)
    }

    /// Examines the machine again, and fails if the actions of a step have not had their effect.
    fn ensure_effect(&self, step: &Step, request: &Request<'_>) -> Result<()> {
        let (steps, _) = request.steps()?;
        let Some(now) = steps.iter().find(|now| now.key == step.key) else { return Ok(()) };
        let outcome = if self.is_undo { "still true" } else { "not true" };
        require!(
            now.found == Found::Unknown || is_there(&now.found) != self.is_undo,
            Failed,
            "after its step, it is {outcome} that {}",
            step.what
        );
        Ok(())
    }

    /// Takes or undoes its steps. After a failure, a new plan goes on from there.
    pub fn carry_out(&mut self, request: &Request<'_>) -> Result<()> {
        for index in 0..self.steps.len() {
            let step = self.steps[index].step.clone();
            let Verdict::Change(actions) = self.steps[index].verdict.clone() else {
                // So that the next setup takes it again.
                if self.is_undo && !is_there(&step.found) {
                    self.note(&step, None)?;
                }
                continue;
            };
            if !self.is_undo {
                // First: after a crash in between, the next run finishes the step.
                self.note(&step, Some(Progress::Begun))?;
            }
            actions.iter().try_for_each(actions::perform)?;
            self.ensure_effect(&step, request)?;
            self.note(&step, (!self.is_undo).then_some(Progress::Done))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(verdict: &Verdict) -> &'static str {
        match verdict {
            Verdict::Fine => "fine",
            Verdict::Change(_) => "change",
            Verdict::Kept(_) => "kept",
        }
    }

    #[test]
    fn a_step_is_taken_once_and_only_its_own_work_is_undone() {
        use Found::{Absent, Conflict, InPlace, Unknown};
        use Progress::{Begun, Done};
        for (scope, found, progress, wanted) in [
            (Scope::Volume, Absent, None, ["change", "fine", "fine"]),
            (Scope::Volume, Absent, Some(Done), ["kept", "fine", "fine"]),
            (Scope::Boot, Absent, Some(Done), ["change", "fine", "fine"]),
            (Scope::Volume, InPlace, None, ["fine", "kept", "kept"]),
            (Scope::Volume, InPlace, Some(Begun), ["change", "change", "change"]),
            (Scope::Boot, InPlace, Some(Begun), ["fine", "change", "change"]),
            (Scope::Machine, InPlace, Some(Done), ["fine", "change", "kept"]),
            (Scope::Machine, Unknown, None, ["change", "fine", "fine"]),
            (Scope::Machine, Unknown, Some(Done), ["fine", "fine", "fine"]),
            (Scope::Volume, Conflict(String::new()), Some(Done), ["kept", "kept", "kept"]),
        ] {
            let actions = vec![Action::run(&["true"])];
            let reversal = actions.clone();
            let step =
                Step { key: String::new(), what: String::new(), scope, found, actions, reversal };
            let verdicts = [
                to_take(&step, progress),
                to_undo(&step, progress, true),
                to_undo(&step, progress, false),
            ];
            assert_eq!(verdicts.each_ref().map(kind), wanted, "{step:?} {progress:?}");
        }
    }
}
