//! The state of a disk as one value, and the decision whether it admits an operation (R36). In the
//! core, `file/state.rs` reads the state, and `file/admission.rs` acts on the decision. The
//! daemon's `control/findings.rs` does both for known damage.

mod condition;
mod operation;

use lunfs_format::Holder;

pub use self::condition::Condition;
pub use self::operation::Operation;
use crate::advice;
use crate::loop_client;

/// The host, and perhaps the process, that causes a condition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User {
    /// Its host.
    pub host: Holder,
    /// Its host is the local one.
    pub is_local: bool,
    /// The name of that host, once it is read.
    pub name: Option<String>,
    /// Its process there; 0 if unknown.
    pub pid: u32,
}

/// A condition that holds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fact {
    /// The condition.
    pub condition: Condition,
    /// Its cause. A fact without a user is stored with the disk, and does not end by itself.
    pub user: Option<User>,
}

/// The state of a disk. A plain file has one too, with its names and users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskState {
    /// The conditions that hold, in any order.
    pub facts: Vec<Fact>,
}

impl DiskState {
    /// Admits an operation, or returns the fact that refuses it.
    pub fn admit(&self, operation: Operation) -> Result<(), &Fact> {
        let obstacles = self.facts.iter().filter(|fact| operation.is_refused_by(fact.condition));
        obstacles.min().map_or(Ok(()), Err)
    }
}

impl Fact {
    /// Whether this host causes it.
    pub fn is_local(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.is_local)
    }

    /// The number of the loop device that causes it, if one does.
    pub fn loop_device(&self) -> Option<u32> {
        loop_client::device_of(self.user.as_ref()?.pid.into())
    }

    /// What ends it, for the disk at this path. It may be empty.
    pub fn remedy(&self, path: &str) -> String {
        match (self.loop_device(), self.condition) {
            // Its export may be gone, through which `lunfs detach` would find it.
            (Some(number), Condition::GuestWaits) => {
                format!(
                    "Unmount that device. If it stays, run {losetup} there",
                    losetup = advice!("losetup -d /dev/loop{}", number)
                )
            }
            (Some(_), _) => {
                format!(
                    "Run {detach} there, once that device is unmounted",
                    detach = advice!("lunfs detach {}", path)
                )
            }
            (None, condition) => condition.remedy(path),
        }
    }

    /// The fact for people. `name_of` names a process of this machine.
    pub fn describe(&self, name_of: impl Fn(u64) -> Option<String>) -> String {
        let cause = self.condition.cause();
        let Some(User { host, is_local, name, pid }) = &self.user else { return cause.into() };
        let host = match name {
            _ if *is_local => "this host".into(),
            Some(name) => format!("host {name:?}, in slot {}", host.slot),
            None => format!("the host in slot {}", host.slot),
        };
        if cause.contains("HOST") {
            return cause.replace("HOST", &host);
        }
        if self.loop_device().is_some() {
            let device = format!("{} on {host}", loop_client::label((*pid).into()));
            return cause.replace("the VM of ", "").replace("PROCESS", &device);
        }
        let process = match (pid, is_local.then(|| name_of((*pid).into())).flatten()) {
            (0, _) => format!("a process on {host}"),
            (_, Some(name)) => format!("process {pid} ({name:?})"),
            (_, None) => format!("process {pid} on {host}"),
        };
        cause.replace("PROCESS", &process)
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Incarnation, SlotNo};

    use super::*;

    fn fact(condition: Condition, is_local: bool) -> Fact {
        let host = Holder { slot: SlotNo(3), incarnation: Incarnation(1) };
        Fact { condition, user: Some(User { host, is_local, name: None, pid: 7 }) }
    }

    #[test]
    fn a_refusal_names_the_first_condition_that_stands_in_the_way() {
        let facts = [Condition::OpenHere, Condition::Locked, Condition::Thick];
        let state = DiskState { facts: facts.map(|condition| fact(condition, true)).into() };
        assert_eq!(state.admit(Operation::Delete), Err(&state.facts[1]));
        assert_eq!(state.admit(Operation::Read), Ok(()));
    }

    #[test]
    fn damage_prevents_a_write_but_no_deletion() {
        assert!(Operation::Delete.tolerates_damage());
        assert!(!Operation::Write.tolerates_damage());
    }

    #[test]
    fn a_loop_device_is_neither_a_process_nor_a_vm() {
        let mut fact = fact(Condition::VmOpen, false);
        fact.user.iter_mut().for_each(|user| user.pid = loop_client::pid_of(5).unwrap());
        let text = "the disk is in use by the loop device /dev/loop5 on the host in slot 3";
        assert_eq!(fact.describe(|_| None), text);
        assert!(fact.remedy("d").contains("`lunfs detach d`"));
    }

    #[test]
    fn a_fact_names_its_host_or_process() {
        for (condition, is_local, text) in [
            (Condition::WrittenHere, true, "the disk is in use on this host"),
            (Condition::Locked, true, "the disk is locked by process 7 (\"qemu\")"),
            (Condition::Locked, false, "the disk is locked by process 7 on the host in slot 3"),
        ] {
            let fact = fact(condition, is_local);
            assert_eq!(fact.describe(|_| Some("qemu".into())), text);
            assert_eq!(fact.is_local(), is_local);
        }
    }
}
