//! The kernel's cached file size under concurrent changes.

use lunfs_harness::Fixture;
use lunfs_harness::python::run;
use lunfs_needs::test_needs;

/// Regression: a `stat` reply gave the kernel a stale size after a truncate. Reads returned zeroes
/// beyond EOF, and mapped stores were refused.
#[test_needs(fuse, python)]
fn truncate_survives_concurrent_stat() {
    let fixture = Fixture::new("sizes-cut");
    let _host = fixture.mount("a");
    run(&fixture, TRUNCATE_AND_STAT, &["a"]);
}

const TRUNCATE_AND_STAT: &str = "
import mmap, os, sys
for is_mapped in False, True:
    path = sys.argv[1] + str(is_mapped)
    w = os.open(path, os.O_RDWR | os.O_CREAT)
    os.write(w, b'b' * 8000)
    r = os.open(path, os.O_RDONLY)
    page = mmap.mmap(w, 100) if is_mapped else None
    children = []
    for _ in range(4):
        child = os.fork()
        while not child: os.stat(path)
        children.append(child)
    for n in range(300):
        os.ftruncate(w, 8000)
        os.ftruncate(w, 100)
        if page:
            page[50] = n % 251
            page.flush()
        else:
            found = len(os.pread(r, 9000, 0))
            assert found == 100, (n, found)
    for child in children:
        os.kill(child, 9)
        os.waitpid(child, 0)
";

/// Regression: an in-flight write-back of the old last page marked a store beyond the old EOF as
/// missing.
#[test_needs(fuse, python)]
fn store_beyond_old_eof_survives_fallocate() {
    let fixture = Fixture::new("sizes-longer");
    let _host = fixture.mount("a");
    run(&fixture, ALLOCATE_AND_STORE, &["a"]);
}

const ALLOCATE_AND_STORE: &str = "
import ctypes, mmap, os, sys
sync = ctypes.CDLL(None).sync_file_range
sync.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
last = 300 * 8192
for n in range(60):
    path = sys.argv[1] + str(n)
    f = os.open(path, os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(f, 0, last + 100)
    os.fsync(f)
    pages = mmap.mmap(f, last + 100)
    for at in range(0, last + 1, 8192): pages[at] = 1
    sync(f, 0, 0, 2)
    os.posix_fallocate(f, last + 9000, 100)
    address = ctypes.addressof(ctypes.c_char.from_buffer(pages))
    ctypes.c_ubyte.from_address(address + last + 150).value = 77
    os.fsync(f)
    assert os.pread(f, 1, last + 150) == b'M', n
    os.unlink(path)
    os.close(f)
";

/// Regression: after a failed write, the kernel truncated the file to its cached size. With a
/// `stat` in between, another host's append was lost.
#[test]
#[cfg(target_arch = "x86_64")]
fn failed_write_does_not_truncate_a_remote_append() {
    let fixture = Fixture::new("sizes-failed");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    run(&fixture, FAIL_HERE_APPEND_THERE, &["a", "b"]);
}

/// Uses Linux AIO to write 16 bytes beyond the maximum file size.
#[cfg(target_arch = "x86_64")]
const FAIL_HERE_APPEND_THERE: &str = "
import ctypes, os, struct, sys
here, there = sys.argv[1:]
call = ctypes.CDLL(None).syscall
open(here, 'wb').close()
def fail():
    f, context = os.open(here, os.O_WRONLY), ctypes.c_ulong()
    data = ctypes.create_string_buffer(32)
    call(206, 1, ctypes.byref(context))
    while True:
        request = (0, 0, 0, 1, 0, f, ctypes.addressof(data), 16, 1 << 62, 0, 0, 0)
        request = ctypes.create_string_buffer(struct.pack('<QIIHHIQQqQII', *request))
        one = ctypes.c_long(1)
        call(209, context, one, ctypes.byref(ctypes.c_void_p(ctypes.addressof(request))))
        call(208, context, one, one, data, None)
def probe():
    while True: os.stat(here)
children = []
for job in fail, probe, probe, probe:
    child = os.fork()
    if not child: job()
    children.append(child)
log = os.open(there, os.O_WRONLY | os.O_APPEND)
for n in range(1, 60):
    os.write(log, b'ten bytes.')
    size = os.fstat(log).st_size
    assert size == 10 * n, (size, 10 * n)
for child in children: os.kill(child, 9)
";
