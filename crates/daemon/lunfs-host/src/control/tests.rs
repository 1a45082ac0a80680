//! Finding a mount and its socket.

use super::*;

#[test]
fn paths_outside_a_lunfs_mount_are_refused() {
    let refused = |path| find_mount(std::path::Path::new(path)).unwrap_err().full_message();
    for path in ["/", "/proc/self", "."] {
        assert!(refused(path).contains("not on a mounted lunfs volume"), "{}", refused(path));
    }
    assert!(refused("no/such/path").starts_with("cannot find no/such/path: No such file"));
    assert_eq!(socket_path((0, 41)), PathBuf::from("/run/lunfs/0-41.sock"));
}

/// The kernel reuses the device number of an unmounted file system at once, while the old daemon is
/// still exiting.
#[lunfs_needs::test_needs(root)]
fn an_ending_mount_leaves_the_socket_of_its_successor_alone() {
    crate::scratch::block_on(async {
        // No real mount has this device number.
        let path = socket_path((u32::MAX, std::process::id()));
        let listen = || crate::sys::socket::Bound::replacing(&path).unwrap().listen().unwrap();
        let (old, new) = (listen(), listen());
        old.name.remove().unwrap();
        assert!(path.exists(), "it is the successor's");
        new.name.remove().unwrap();
        assert!(!path.exists());
        new.name.remove().expect("removal is idempotent");
    });
}
