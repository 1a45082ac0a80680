//! VMs without image locks, on disks and on plain files (R37).

use std::rc::Rc;

use lunfs_core::env::Env;
use lunfs_core::export::{Handles, TableStore as _, handle_id};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::token::Occasion::{self, Incoming, Running, Start};
use lunfs_core::{Access, Fallocate, FileId, Kind, SetAttr, Volume};
use lunfs_rules::disk_state::Condition;

use crate::handles::Store;
use crate::migration::{SOURCE, TARGET, on_a_disk, write};
use crate::support::disks::resize;
use crate::support::exports::{Export, machine};
use crate::support::{file, mount, served, sleep};

/// A process with a file of the mount open.
struct Vm<'a>(&'a Volume, FileId, u32);

impl<'a> Vm<'a> {
    async fn open(host: &'a Volume, id: FileId, pid: u32) -> Result<Vm<'a>, Condition> {
        host.files.open(id, Access::Write).await.expect("open");
        let opened = host.file_locks.open_for_process(id, pid.into(), Access::Write, &|| pid).await;
        let opened = opened.inspect_err(|_| host.files.close(id, Access::Write));
        opened
            .map(|()| Vm(host, id, pid))
            .map_err(|e| e.refusal.map_or(Condition::Locked, |it| it.condition))
    }

    async fn new(host: &'a Volume, id: FileId, occasion: Occasion) -> Vm<'a> {
        host.file_locks.announce_vm(id, occasion, false).await.expect("announce_vm");
        Vm::open(host, id, 7).await.expect("it is announced")
    }

    async fn write(&self, byte: u8) -> Result<(), Kind> {
        self.0.file_locks.redeem_token(self.1).await.map_err(|e| e.kind)?;
        write(self.0, self.1, byte).await
    }

    async fn exit(self) {
        self.0.files.close(self.1, Access::Write);
        self.0.file_locks.close_for_process(self.1, self.2.into()).await;
    }
}

fn on_both_kinds(scenario: impl AsyncFn(&Env, &Rc<Volume>, &Rc<Volume>, FileId)) {
    on_a_disk(async |env, a, b, disk| {
        let plain = a.dirs.create(a.root(), b"plain", file()).await.expect("create").id;
        resize(a, plain, 1 << 20).await;
        for id in [disk, plain] {
            Box::pin(scenario(env, a, b, id)).await;
        }
    });
}

#[test]
fn a_source_writes_until_its_destination_has_and_never_again() {
    on_both_kinds(async |env, a, b, id| {
        let source = Vm::new(a, id, Start).await;
        Vm::new(b, id, Incoming).await.exit().await;
        assert_eq!(Vm::open(b, id, 8).await.err(), Some(Condition::VmOpen), "its token is gone");
        let destination = Vm::new(b, id, Incoming).await;
        assert_eq!([source.write(1).await, destination.write(2).await], [Ok(()); 2]);
        assert_eq!([source.write(3).await, destination.write(4).await], [Err(Kind::Busy), Ok(())]);
        destination.exit().await;
        sleep(env, 1000).await;
        assert!(source.write(5).await.is_err() && a.files.has_fenced_vm(id));
        assert!(a.data.fallocate(id, 0, 4096, Fallocate::PunchHole).await.is_err());
        assert!(
            a.files.setattr(id, SetAttr { size: Some(0), ..SetAttr::default() }).await.is_err()
        );
        assert_eq!(b.data.read(id, 0, 1).await, Ok(vec![4]));
        source.exit().await;
        let tool = Vm::open(a, id, 8).await.unwrap();
        assert_eq!(tool.write(6).await, Ok(()));
        tool.exit().await;
    });
}

/// The source read its doorbell every 200 ms, for which the paused destination waited. These times
/// are virtual.
#[test]
fn a_source_answers_at_once_while_it_expects_its_destination() {
    on_a_disk(async |env, a, b, id| {
        let source = Vm::new(a, id, Start).await;
        source.write(1).await.unwrap();
        let longest_wait = async || {
            let mut longest = 0;
            for pause in [1000, 1050, 1100, 1150] {
                // A guest that only reads takes the locks back too.
                a.data.read(id, 0, 4096).await.unwrap();
                sleep(env, pause).await;
                let began = env.clock.now();
                b.files.getattr(id).await.unwrap();
                longest = longest.max(env.clock.now().since(began).as_millis());
            }
            longest
        };
        assert!(longest_wait().await > 100, "no migration is announced");
        let destination = Vm::new(b, id, Incoming).await;
        assert!(longest_wait().await < 30);
        destination.exit().await;
        sleep(env, 600_000).await;
        assert!(longest_wait().await > 100, "it was cancelled");
        source.exit().await;
    });
}

#[test]
fn a_vm_that_has_not_written_excludes_all_others_and_cannot_take_the_file_back() {
    on_both_kinds(async |_, a, b, id| {
        let first = Vm::new(a, id, Incoming).await;
        for (host, occasion) in [(a, Start), (a, Incoming), (b, Start), (b, Running)] {
            let refused = host.file_locks.announce_vm(id, occasion, false).await.unwrap_err();
            assert_eq!(refused.refusal.unwrap().condition, Condition::VmOpen);
            assert_eq!(Vm::open(host, id, 8).await.err(), Some(Condition::VmOpen));
        }
        let second = Vm::new(b, id, Incoming).await;
        a.file_locks.announce_vm(id, Running, false).await.unwrap();
        assert_eq!([second.write(1).await, first.write(2).await], [Ok(()), Err(Kind::Busy)]);
        assert_eq!(second.write(3).await, Ok(()));
        first.exit().await;
        second.exit().await;
    });
}

/// The first ran without a token. So did one that opened the file beside `qemu-img info`.
#[test]
fn of_two_vms_that_start_together_only_one_opens_the_file() {
    on_both_kinds(async |_, a, b, id| {
        for [first, second] in [[a, b], [b, a]] {
            for host in [a, b] {
                host.file_locks.announce_vm(id, Start, false).await.unwrap();
                host.file_locks.open_for_process(id, 1, Access::Read, &|| 1).await.unwrap();
            }
            let vm = Vm::open(first, id, 7).await.unwrap();
            assert!(Vm::open(second, id, 7).await.is_err() && vm.write(1).await.is_ok());
            vm.exit().await;
        }
    });
}

#[test]
fn a_vm_without_a_token_refuses_a_start_and_migrates() {
    on_both_kinds(async |_, a, b, id| {
        let source = Vm::open(a, id, 7).await.unwrap();
        source.write(1).await.unwrap();
        assert!(b.file_locks.announce_vm(id, Start, false).await.is_err());
        let destination = Vm::new(b, id, Incoming).await;
        destination.write(2).await.unwrap();
        source.exit().await;
        destination.exit().await;
    });
}

#[test]
fn vms_that_only_read_exclude_nothing() {
    on_both_kinds(async |_, a, b, id| {
        for (pid, host) in (1..).zip([a, a, b]) {
            host.file_locks.announce_vm(id, Start, false).await.unwrap();
            host.file_locks.open_for_process(id, pid.into(), Access::Read, &|| pid).await.unwrap();
            assert!(host.files.vm_process(id).is_some_and(|it| it.pid == pid && !it.is_writer));
        }
    });
}

#[test]
fn a_tpm_returns_to_its_source_when_the_destination_has_gone() {
    on_both_kinds(async |env, a, b, id| {
        a.file_locks.announce_vm(id, Start, true).await.unwrap();
        let (source, destination) =
            (Vm::open(a, id, 7).await.unwrap(), Vm::new(b, id, Incoming).await);
        assert_eq!([destination.write(1).await, source.write(2).await], [Ok(()), Err(Kind::Busy)]);
        destination.exit().await;
        sleep(env, 100).await;
        assert_eq!((source.write(3).await, a.files.has_fenced_vm(id)), (Ok(()), false));
        // It must write for the next attempt, which had kept it from that.
        let next = Vm::new(b, id, Incoming).await;
        assert_eq!([source.write(4).await, next.write(5).await], [Ok(()); 2]);
        assert_eq!(source.write(6).await, Err(Kind::Busy));
        next.exit().await;
        source.exit().await;
    });
}

/// Runs a daemon until its crash.
async fn daemon<T>(env: &Env, work: impl AsyncFnOnce(&Rc<Volume>) -> T) {
    let volume = mount(env, "c").await;
    drop(served(&[&volume], Box::pin(work(&volume))).await);
    env.fence.release_liveness_lock(volume.slot());
    sleep(env, 10_000).await;
}

#[test]
fn a_destination_that_dies_with_its_first_write_has_fenced_the_source() {
    on_both_kinds(async |env, a, _, id| {
        let source = Vm::new(a, id, Start).await;
        source.write(1).await.unwrap();
        daemon(env, async |c| Vm::new(c, id, Incoming).await.write(2).await.unwrap()).await;
        assert_eq!(source.write(3).await, Err(Kind::Busy));
        source.exit().await;
    });
}

#[test]
fn a_token_outlives_its_daemon_unless_the_vm_was_started_again() {
    for is_started_again in [false, true] {
        on_both_kinds(async |env, a, _, id| {
            let (on, store, handle) = (machine(1), Store::default(), handle_id(1));
            daemon(env, async |c| {
                let export = Export::new(c, &on, id, false).await;
                c.file_locks.announce_vm(id, Start, false).await.unwrap();
                let handles = Handles { file: &export.file, store: &store };
                handles.open(handle, SOURCE, Access::Write).await.unwrap();
                export
            })
            .await;
            // A start that fails before its QEMU runs had cut the waiting VM off.
            a.file_locks.announce_vm(id, Start, false).await.unwrap();
            if is_started_again {
                Vm::new(a, id, Start).await.exit().await;
            }
            daemon(env, async |c| {
                let export = Export::new(c, &on, id, false).await;
                let handles = Handles { file: &export.file, store: &store.next() };
                handles.resume().await.unwrap();
                let started = a.file_locks.announce_vm(id, Start, false).await;
                let written = handles.prepare_write(handle).await;
                let has_vm =
                    started.is_err_and(|e| e.refusal.unwrap().condition == Condition::VmOpen);
                assert_eq!([!has_vm, written.is_err()], [is_started_again; 2]);
                export
            })
            .await;
        });
    }
}

#[test]
fn a_token_passes_with_its_handle_and_outlives_the_daemon_there() {
    on_both_kinds(async |env, a, _, id| {
        let on = machine(1);
        let store = Store::default();
        let handle = handle_id(1);
        let heir = TARGET.unwrap();
        let pid_of_vm = async || {
            let refused = a.file_locks.announce_vm(id, Start, false).await.unwrap_err();
            u64::from(refused.refusal.unwrap().user.unwrap().pid)
        };
        daemon(env, async |c| {
            let export = Export::new(c, &on, id, false).await;
            c.file_locks.announce_vm(id, Start, false).await.unwrap();
            let handles = Handles { file: &export.file, store: &store };
            handles.open(handle, SOURCE, Access::Write).await.unwrap();
            handles.open(handle_id(2), SOURCE, Access::Read).await.unwrap();
            assert_eq!(handles.pass(handle, heir).await.unwrap_err().kind, Kind::Invalid);
            handles.close(ClosedOwner::Handle(handle_id(2))).await.unwrap();
            handles.prepare_write(handle).await.unwrap();
            handles.pass(handle, heir).await.unwrap();
            assert_eq!(store.table().borrow().writers, [], "the process has given the disk up");
            assert_eq!(pid_of_vm().await, heir.pid);
            export
        })
        .await;
        daemon(env, async |c| {
            let export = Export::new(c, &on, id, false).await;
            let handles = Handles { file: &export.file, store: &store.next() };
            handles.resume().await.unwrap();
            assert_eq!(handles.client_of(handle), Ok(TARGET));
            assert_eq!(pid_of_vm().await, heir.pid);
            handles.prepare_write(handle).await.unwrap();
            export
        })
        .await;
    });
}
