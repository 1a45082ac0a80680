//! Tracking which hosts have a file open.

use std::rc::Rc;

use crate::support::*;
use futures_util::future::join;
use lunfs_core::{FileId, Kind, Sharing, Volume, XattrMode};

fn writes(host: &Volume) -> Sharing {
    Sharing::SharedWith(vec![host.me()])
}

async fn open(host: &Volume, file: FileId, access: Access) -> Sharing {
    host.files.open(file, access).await.expect("open")
}

async fn sharing(host: &Volume, file: FileId) -> Sharing {
    host.files.probe_sharing(file).await.expect("sharing_now")
}

/// Runs `scenario` on two hosts and one file.
fn on_a_file(scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>, FileId)) {
    on_shared_volume(256 << 20, async |_, _, a, b| {
        let file = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        scenario(a, b, file).await;
    });
}

#[test]
fn an_opener_learns_which_hosts_have_the_file_open_for_writing() {
    on_a_file(async |a, b, f| {
        assert_eq!(open(a, f, Access::Write).await, Sharing::Alone);
        assert_eq!(open(b, f, Access::Write).await, writes(a));
        assert_eq!(sharing(a, f).await, writes(b));
        assert_eq!(open(a, f, Access::Write).await, writes(b));
        a.files.close(f, Access::Write);
        assert_eq!(sharing(b, f).await, writes(a), "one handle is left there");
        b.files.close(f, Access::Write);
        while sharing(a, f).await != Sharing::Alone {}
        a.files.close(f, Access::Write);
        assert_eq!(open(b, f, Access::Write).await, Sharing::Alone);
        b.files.close(f, Access::Write);
    });
}

#[test]
fn a_reader_learns_of_writers_from_the_lookup_before_it() {
    on_a_file(async |a, b, f| {
        assert_eq!(open(a, f, Access::Read).await, Sharing::Alone);
        assert_eq!(open(b, f, Access::Write).await, Sharing::Alone, "a only reads");
        a.dirs.lookup(a.root(), b"f").await.expect("lookup");
        assert_eq!(open(a, f, Access::Read).await, writes(b));
        b.files.close(f, Access::Write);
        while sharing(a, f).await != Sharing::Alone {}
        a.dirs.lookup(a.root(), b"f").await.expect("lookup");
        assert_eq!(open(a, f, Access::Read).await, Sharing::Alone);
    });
}

/// They would be copied with the file, or break a backup.
#[test]
fn opener_entries_are_hidden_from_applications() {
    on_a_file(async |a, b, f| {
        // The second round pushes the opener entry out of the inode.
        for round in [0, 3000] {
            a.files
                .set_xattr(f, b"user.a", &vec![7; round], XattrMode::Any)
                .await
                .expect("set_xattr");
            assert_eq!(open(a, f, Access::Write).await, Sharing::Alone);
            assert_eq!(open(b, f, Access::Write).await, writes(a));
            assert_eq!(b.files.list_xattrs(f).await.expect("list_xattrs"), [b"user.a"]);
            let name = format!("trusted.lunfs.open.{}.{}", a.me().slot, a.me().incarnation.0);
            let name = name.as_bytes();
            let refused = |kind, done: lunfs_core::Result<()>| {
                assert_eq!(done.expect_err("reserved name").kind, kind);
            };
            refused(Kind::NoAttribute, b.files.get_xattr(f, name).await.map(drop));
            refused(Kind::NoAttribute, b.files.remove_xattr(f, name).await);
            refused(Kind::Unsupported, b.files.set_xattr(f, name, b"x", XattrMode::Any).await);
            a.files.close(f, Access::Write);
            b.files.close(f, Access::Write);
            while sharing(a, f).await != Sharing::Alone || sharing(b, f).await != Sharing::Alone {}
        }
    });
}

#[test]
fn a_host_that_was_recovered_has_nothing_open() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_b = Box::pin(b.serve());
        let f = while_serving(join(a.serve(), &mut serve_b), async {
            let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            open(&a, f, Access::Write).await;
            assert_eq!(open(&b, f, Access::Write).await, writes(&a));
            f
        })
        .await;
        // `a` dies: it is no longer polled.
        env.fence.release_liveness_lock(a.slot());
        let scenario = async {
            wait_for_takeovers(env, &b, 1).await;
            assert_eq!(sharing(&b, f).await, Sharing::Alone);
            b.unmount().await.expect("unmount");
        };
        join(serve_b, scenario).await;
        check_clean(env).await;
    });
}
