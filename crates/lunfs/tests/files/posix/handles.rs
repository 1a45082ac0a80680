//! Files by handle, as NFS servers keep them for their clients.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use lunfs_harness::{Fixture, Host};
use lunfs_needs::test_needs;

/// Maximum size of a file handle.
const LEN: usize = 128;

/// `struct file_handle` with its trailing buffer.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Handle {
    len: u32,
    kind: i32,
    bytes: [u8; LEN],
}

fn handle_of(path: &Path) -> Handle {
    let name = std::ffi::CString::new(path.as_os_str().as_bytes()).unwrap();
    let mut handle = Handle { len: LEN as u32, kind: 0, bytes: [0; LEN] };
    let mut mount = 0;
    let at = (&raw mut handle).cast::<libc::file_handle>();
    // SAFETY: the name is NUL-terminated, and the handle's buffer has the declared size.
    let done = unsafe { libc::name_to_handle_at(libc::AT_FDCWD, name.as_ptr(), at, &mut mount, 0) };
    assert_eq!(done, 0, "{}", io::Error::last_os_error());
    handle
}

fn open(host: &Host, mut handle: Handle) -> io::Result<File> {
    let mount = File::open(&host.point)?;
    let at = (&raw mut handle).cast::<libc::file_handle>();
    // SAFETY: the handle's buffer has at least the declared size.
    let file = unsafe { libc::open_by_handle_at(mount.as_raw_fd(), at, libc::O_CLOEXEC) };
    if file < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { File::from_raw_fd(file) })
}

fn contents(host: &Host, handle: Handle) -> String {
    let mut text = String::new();
    open(host, handle).unwrap().read_to_string(&mut text).unwrap();
    text
}

/// An NFS client got ESTALE for files that exist, as soon as its server had forgotten them.
#[test_needs(fuse)]
fn a_handle_finds_its_file_after_a_remount_and_on_another_host() {
    let fixture = Fixture::public();
    let host = fixture.mount("a");
    fs::create_dir_all(host.path("dir/below")).unwrap();
    fs::write(host.path("dir/below/file"), "contents").unwrap();
    let [file, dir] = ["dir/below/file", "dir/below"].map(|name| handle_of(&host.path(name)));
    assert_eq!(contents(&host, file), "contents");
    let other = fixture.mount("b");
    assert_eq!(contents(&other, file), "contents");
    fixture.unmount(host);

    let host = fixture.mount("a");
    assert_eq!(contents(&host, file), "contents");
    // For a directory, the kernel also reconnects the path to the root.
    let below = open(&host, dir).unwrap();
    let at = format!("/proc/self/fd/{}", below.as_raw_fd());
    assert_eq!(fs::read_link(&at).unwrap(), host.path("dir/below"));
    assert_eq!(handle_of(&host.path("dir/below/file")), file);

    let mut forged = file;
    let generation = forged.len as usize - 4;
    forged.bytes[generation] ^= 1;
    assert_eq!(open(&host, forged).unwrap_err().raw_os_error(), Some(libc::ESTALE));
    fs::remove_file(other.path("dir/below/file")).unwrap();
    fs::write(other.path("dir/below/file"), "another").unwrap();
    assert_eq!(open(&host, file).unwrap_err().raw_os_error(), Some(libc::ESTALE));
    drop(below);
    fixture.unmount(host);
    fixture.unmount(other);
}
