//! Redo logs that cannot be read for a while.

use lunfs_core::export::redo_log::{LogLocation, WaitingVm};

use super::*;

/// A daemon that was out of descriptors took the log for missing. It refused the guest for good,
/// or admitted it without its unflushed writes.
#[test]
fn a_guest_whose_log_cannot_be_read_resumes_at_its_next_attempt() {
    for subject in [PlainFile, Disk] {
        for opens in 0..8 {
            with_site(subject, async |site| {
                site.guest_writes(false, Crash, async |_| {}).await;
                let reconnect = async |export: &Export| {
                    site.machine.opens_left.set(Some(opens));
                    let entered = export.enter(GUEST).await;
                    site.machine.opens_left.set(None);
                    if let Err(kind) = entered {
                        assert_eq!(kind, Kind::Io, "{subject:?} {opens}");
                        assert!(export.admits(GUEST).await, "{subject:?} {opens}");
                    }
                };
                site.daemon(false, Restart, reconnect).await;
                assert_eq!(site.blocks().await, [1, 1], "{subject:?} {opens}");
            });
        }
    }
}

/// One failed read of the log ended the locks that keep other writers from the VM's file.
#[test]
fn a_vm_waits_on_while_its_log_cannot_be_read() {
    with_site(PlainFile, async |site| {
        site.guest_writes(false, Crash, async |_| {}).await;
        let log = LogLocation { machine: site.machine.seen_by(Rc::new(())), path: LOG.into() };
        let vm = WaitingVm::at(log.clone(), site.id).unwrap().expect("it waits");
        site.machine.opens_left.set(Some(0));
        assert_eq!(vm.clients().len(), 1);
        assert!(WaitingVm::at(log, site.id).is_err());
        site.machine.processes.borrow_mut().remove(&GUEST);
        assert_eq!(vm.clients(), []);
    });
}
