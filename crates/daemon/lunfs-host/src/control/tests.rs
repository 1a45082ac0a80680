//! The name of the control socket.

use lunfs_sys::run::control_socket;

/// The kernel reuses the device number of an unmounted file system at once, while the old daemon is
/// still exiting.
#[lunfs_needs::test_needs(root)]
fn an_ending_mount_leaves_the_socket_of_its_successor_alone() {
    crate::scratch::block_on(async {
        // No real mount has this device number.
        let path = control_socket((u32::MAX, std::process::id()));
        let listen = || crate::sys::socket::Bound::replacing(&path).unwrap().listen().unwrap();
        let (old, new) = (listen(), listen());
        old.name.remove().unwrap();
        assert!(path.exists(), "it is the successor's");
        new.name.remove().unwrap();
        assert!(!path.exists());
        new.name.remove().expect("removal is idempotent");
    });
}
