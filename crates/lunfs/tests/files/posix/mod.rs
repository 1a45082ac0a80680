//! Differential tests: the same system calls must give the same results on lunfs and on ext4.
//! `caches` tests what the kernel remembers between them.

mod acls;
mod caches;
mod errors;
mod handles;
mod privileges;
mod reference;
mod unnamed;

use lunfs_needs::test_needs;
use reference::compare;

#[test_needs(fuse, loop_device, ext4)]
fn writes_and_changes_of_owner_clear_privileges_as_on_ext4() {
    compare(&privileges::cases());
}

#[test_needs(fuse, loop_device, ext4)]
fn calls_fail_with_the_errors_of_ext4() {
    compare(&errors::cases());
}

#[test_needs(fuse, loop_device, ext4)]
fn acls_behave_as_on_ext4() {
    compare(&acls::cases());
}

#[test_needs(fuse, loop_device, ext4)]
fn tmpfiles_and_whiteouts_behave_as_on_ext4() {
    compare(&unnamed::cases());
}
