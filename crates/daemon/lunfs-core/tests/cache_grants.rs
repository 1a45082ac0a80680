//! Cache grants (R18): no host changes what a kernel may still have cached.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use crate::support::disks::disk;
use crate::support::*;
use futures_util::future::join;
use lunfs_core::env::{Env, Instant};
use lunfs_core::{AclKind, Boxed, DiskVersion, FileId, KernelCache, Volume};

/// A kernel whose grants never expire.
struct Kernel {
    env: Env,
    granted: RefCell<BTreeSet<FileId>>,
    /// Milliseconds that a revocation takes.
    delay: Cell<u64>,
}

impl KernelCache for Kernel {
    fn has_grant(&self, file: FileId) -> bool {
        self.granted.borrow().contains(&file)
    }

    fn revoke<'a>(&'a self, files: &'a [FileId]) -> Boxed<'a, ()> {
        Box::pin(async move {
            if files.iter().any(|file| self.has_grant(*file)) {
                sleep(&self.env, self.delay.get()).await;
            }
            self.granted.borrow_mut().retain(|file| !files.contains(file));
        })
    }
}

impl Kernel {
    fn of(env: &Env, v: &Volume, delay: u64) -> Rc<Kernel> {
        let kernel = Kernel { env: env.clone(), granted: RefCell::default(), delay: delay.into() };
        let kernel = Rc::new(kernel);
        v.inodes.set_kernel_cache(Rc::<Kernel>::downgrade(&kernel));
        kernel
    }

    /// Takes a grant if the volume gives one.
    fn take(&self, v: &Volume, file: FileId) -> bool {
        let is_granted = v.files.cacheable_attr(file).is_some();
        self.granted.borrow_mut().extend(is_granted.then_some(file));
        is_granted
    }
}

/// The time at which an operation begins; later than all earlier ones.
async fn begin(env: &Env) -> Instant {
    sleep(env, 1).await;
    env.clock.now()
}

async fn mkdir(v: &Volume, name: &str) -> FileId {
    v.dirs.create(v.root(), name.as_bytes(), directory()).await.expect("mkdir").id
}

fn holds(v: &Volume, id: FileId) -> bool {
    v.locks().iter().any(|lock| lock.addr == id.addr)
}

fn on_one_host(scenario: impl AsyncFnOnce(&Env, &Rc<Volume>)) {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        then_unmount(&a, scenario(env, &a)).await;
    });
}

#[test]
fn a_lock_is_released_only_after_its_grant_is_revoked() {
    for (delay, is_neighbour_released) in [(5, true), (500, false)] {
        on_shared_volume(DEFAULT_SIZE, async |env, _, a, b| {
            let kernel = Kernel::of(env, a, delay);
            let dir = mkdir(a, "dir").await;
            let near = mkdir(a, "near").await;
            assert!(kernel.take(a, dir) && kernel.take(a, near));
            let watch = async {
                while holds(a, dir) {
                    kernel.take(a, dir);
                    sleep(env, 1).await;
                }
            };
            join(watch, b.dirs.create(dir, b"f", file())).await.1.expect("create");
            assert!(!kernel.has_grant(dir));
            assert_eq!([holds(a, near), kernel.has_grant(near)], [!is_neighbour_released; 2]);

            for (pause, is_granted) in [(0, false), (2000, true)] {
                sleep(env, pause).await;
                let name = [b'a' + u8::from(is_granted)];
                a.dirs.create(dir, &name, file()).await.expect("create");
                assert_eq!(kernel.take(a, dir), is_granted, "another host may want it again");
            }
        });
    }
}

#[test]
fn an_idle_lock_is_released_only_after_its_grant_is_revoked() {
    on_one_host(async |env, a| {
        let (kernel, dir) = (Kernel::of(env, a, 5), mkdir(a, "dir").await);
        assert!(kernel.take(a, dir));
        a.limit_inodes(0);
        sleep(env, 20_000).await;
        assert!(!holds(a, dir) && !kernel.has_grant(dir));
    });
}

#[test]
fn a_name_is_granted_only_if_its_lock_was_held_since_the_lookup_began() {
    on_one_host(async |env, a| {
        let (root, before) = (a.root(), begin(env).await);
        let attr = a.files.getattr(root).await.expect("getattr");
        let grants = |since| {
            [a.inodes.may_cache_name(root, &attr, since), a.inodes.may_cache_absence(root, since)]
        };
        assert_eq!(grants(before), [false; 2], "it was read without the lock");
        mkdir(a, "dir").await;
        assert_eq!(grants(before), [false; 2], "the lock was acquired later");
        assert_eq!(grants(begin(env).await), [true; 2]);

        let revocation = a.inodes.revoke_grants(root).await;
        let during = begin(env).await;
        assert_eq!(grants(during), [false; 2]);
        drop(revocation);
        assert_eq!(grants(during), [false; 2], "it may have been read before the change");
        assert_eq!(grants(begin(env).await), [true; 2]);
    });
}

#[test]
fn grants_expire_before_the_lease() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        let dir = served(&[&a], mkdir(&a, "dir")).await;
        assert!(a.inodes.may_cache(dir));
        while a.inodes.may_cache(dir) {
            sleep(env, 1).await;
        }
        sleep(env, 2490).await;
        assert!(!a.is_lease_expired());
    });
}

#[test]
fn attributes_that_can_change_behind_the_kernel_are_not_granted() {
    on_one_host(async |env, a| {
        let kernel = Kernel::of(env, a, 5);
        assert!(!kernel.take(a, disk(a, "disk", 1 << 20).await));
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create");
        assert_eq!(a.files.cacheable_attr(plain.id), Some(plain.clone()));
        assert!(kernel.take(a, plain.id));

        a.files.open(plain.id, Access::Write).await.expect("open");
        a.inodes.begin_uncached_writes(plain.id).await;
        assert!(!kernel.has_grant(plain.id) && !kernel.take(a, plain.id));
        a.inodes.end_uncached_writes(plain.id);
        a.files.close(plain.id, Access::Write);
        assert!(kernel.take(a, plain.id));

        let entry = |tag: u8, id: [u8; 4]| [[tag, 0, 6, 0], id].concat();
        let entries = [1, 2, 4, 16, 32].map(|tag| entry(tag, [if tag == 2 { 1 } else { 255 }; 4]));
        let acl = [vec![2, 0, 0, 0], entries.concat()].concat();
        a.files.set_acl(plain.id, AclKind::Access, Some(&acl), true).await.expect("an ACL");
        assert!(!kernel.take(a, plain.id));
    });
}

#[test]
fn commands_that_change_names_revoke_their_grants() {
    on_one_host(async |env, a| {
        let (kernel, root) = (Kernel::of(env, a, 5), a.root());
        let plain = a.dirs.create(root, b"plain", file()).await.expect("create").id;
        let is_revoked_and_granted_again = || !kernel.has_grant(root) && kernel.take(a, root);
        assert!(kernel.take(a, root) && kernel.take(a, plain));
        let source = disk(a, "disk", 1 << 20).await;
        assert!(is_revoked_and_granted_again());
        a.disks
            .clone_disk(DiskVersion::current(source), root, b"clone", file())
            .await
            .expect("clone");
        assert!(is_revoked_and_granted_again());
        a.dirs.delete_disk(root, b"clone", false).await.expect("delete");
        assert!(is_revoked_and_granted_again());
        a.disks.convert_to_disk(root, b"plain").await.expect("convert");
        assert!(is_revoked_and_granted_again() && !kernel.has_grant(plain));
    });
}
