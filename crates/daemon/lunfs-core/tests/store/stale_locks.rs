//! The block behind the lock of a dead holder is not loaded in an outdated version.

use super::*;
use lunfs_core::XattrMode;
use lunfs_format::{Holder, Incarnation, Lock, LockMode, SlotNo};

/// The lock of a dead holder does not know the version of its inode. A misdirected read returned an
/// old image of an orphan list from the journal beside it, and a listed run was freed twice.
#[test]
fn an_old_image_is_not_taken_for_the_inode_of_a_dead_holder() {
    with_groups(16, async |fx| {
        let id = fx.mounted(async |host| create(host, "f").await).await;
        let at = id.addr.plus(1).offset();
        let old_lock = fx.lock(id.addr);
        let old = fx.lun.get(at, BLOCK);
        let set = async |host: &Volume, name: &[u8]| {
            host.files.set_xattr(id, name, b"1", XattrMode::Any).await
        };
        fx.mounted(async |host| set(host, b"user.a").await.expect("set_xattr")).await;
        let new = fx.lun.get(at, BLOCK);
        let dead = Holder { slot: SlotNo(1), incarnation: Incarnation(0) };
        let held = Lock { mode: LockMode::Exclusive, holder: Some(dead), ..fx.lock(id.addr) };
        fx.set_lock(id.addr, Lock { lvb: old_lock.lvb, ..held });

        let scenario = async |host: &Volume| {
            let was_misread = Rc::new(Cell::new(false));
            let misread = was_misread.clone();
            let lun = fx.lun.path();
            fx.lun.set_rule(move |request| {
                if request.op == Op::Read && request.at == at && !misread.replace(true) {
                    lun.put(at, &old);
                }
                None
            });
            let changed = set(host, b"user.b").await;
            assert!(was_misread.get());
            assert_eq!(changed.map_err(|e| e.kind), Err(Kind::Corrupt));
            fx.lun.put(at, &new);
            set(host, b"user.b").await.expect("the misread is over");
            assert_eq!(host.files.get_xattr(id, b"user.a").await, Ok(b"1".to_vec()));
        };
        fx.mounted(scenario).await;
    });
}
