//! The faults injected into hosts, and their random selection.

use super::super::writer::Rng;

/// A fault that affects one or more hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Kills all processes of a host, as if its machine died.
    KillGroup,
    /// Kills only the daemon; its parent writes the exit record.
    KillDaemon,
    /// Kills only the parent, so no exit record will be written.
    KillParent,
    /// Kills a host, then the host that starts to recover it.
    KillRecoverer,
    /// Kills several hosts at once, but not all.
    KillSome,
    /// Kills all hosts at once, as in a power failure.
    KillAll,
    /// Kills a host while it joins.
    KillJoining,
    /// Stops a host for less than a lease.
    StopShortly,
    /// Stops a host for longer than the claim timeout.
    StopLong,
    /// Unmounts after ending the writers.
    Unmount,
    /// Unmounts by force while the writers run.
    UnmountByForce,
    /// Sends SIGTERM while the writers run.
    Terminate,
}

/// Each fault with its minimum number of hosts and its weight.
const FAULTS: &[(Fault, usize, u64)] = &[
    (Fault::KillGroup, 1, 20),
    (Fault::KillDaemon, 1, 10),
    (Fault::KillParent, 1, 4),
    (Fault::KillRecoverer, 2, 20),
    (Fault::KillSome, 3, 8),
    (Fault::KillAll, 1, 6),
    (Fault::KillJoining, 1, 8),
    (Fault::StopShortly, 1, 6),
    (Fault::StopLong, 1, 6),
    (Fault::Unmount, 1, 6),
    (Fault::UnmountByForce, 1, 6),
    (Fault::Terminate, 1, 4),
];

/// Chooses a fault that is possible with `hosts` mounted hosts.
pub fn choose(rng: &mut Rng, hosts: usize) -> Fault {
    let possible = || FAULTS.iter().filter(|(_, needs, _)| *needs <= hosts);
    let sum = possible().map(|(.., weight)| weight).sum();
    let mut rest = rng.below(sum);
    for (fault, _, weight) in possible() {
        if rest < *weight {
            return *fault;
        }
        rest -= weight;
    }
    unreachable!("the rest is below the sum")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn exactly_the_possible_faults_are_chosen() {
        let chosen = |hosts| {
            let mut rng = Rng(7);
            (0..2000).map(|_| choose(&mut rng, hosts)).collect::<BTreeSet<_>>()
        };
        assert_eq!(chosen(3).len(), FAULTS.len());
        assert!(!chosen(2).contains(&Fault::KillSome));
        assert!(!chosen(1).contains(&Fault::KillRecoverer));
    }
}
