//! Shared mappings and the page cache, on one and two hosts.

use std::io::{BufRead as _, BufReader};

use lunfs_harness::nbd::Client;
use lunfs_harness::python::{run, start};
use lunfs_harness::{Fixture, Host, run_ok};
use lunfs_needs::test_needs;

/// Regression: the kernel wrote back the last page, clipped at the old EOF, after the file had
/// grown. A store beyond the old EOF in the meantime was treated as missing from the page.
#[test_needs(fuse, python)]
fn store_beyond_old_eof_survives_a_write_back_in_flight() {
    let fixture = Fixture::new("mappings-longer");
    let _host = fixture.mount("a");
    run(&fixture, STORE_BEYOND_OLD_END, &["a"]);
}

const STORE_BEYOND_OLD_END: &str = "
import ctypes, mmap, os, sys
sync_file_range = ctypes.CDLL(None).sync_file_range
sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
PAGES = 1500
last = PAGES * 8192
for n in range(1, 9):
    f = os.open(sys.argv[1] + str(n), os.O_RDWR | os.O_CREAT)
    other = os.open(sys.argv[1] + str(n), os.O_WRONLY)
    os.posix_fallocate(f, 0, last + 100)
    os.fsync(f)
    mapping = mmap.mmap(f, last + 100)
    # Python refuses stores beyond the length of the mapping.
    store = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
    for page in range(PAGES):
        mapping[page * 8192] = n
    mapping[last] = n
    sync_file_range(f, 0, 0, 2)
    os.pwrite(f if n % 2 else other, b'x' * 10, last + 10000)
    ctypes.c_ubyte.from_address(store + last + 150).value = 77
    os.fsync(f)
    assert os.pread(f, 1, last + 150) == b'M', n
";

fn two_hosts(test: &str) -> (Fixture, [Host; 2]) {
    let fixture = Fixture::new(test);
    let hosts = [fixture.mount("a"), fixture.mount("b")];
    (fixture, hosts)
}

/// Regression: the whole page was written back with its contents from before the write.
#[test_needs(fuse, python)]
fn write_survives_concurrent_mapped_stores() {
    let fixture = Fixture::new("mappings-one");
    let _host = fixture.mount("a");
    run(&fixture, WRITE_DURING_STORES, &["a"]);
}

const WRITE_DURING_STORES: &str = "
import mmap, os, sys
path = sys.argv[1]
f = os.open(path, os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 4096)
page = mmap.mmap(f, 4096)
ready, notify = os.pipe()
child = os.fork()
if not child:
    count = 0
    while True:
        count = count % 250 + 1
        page[1024] = count
        if count == 7: os.write(notify, b'.')
append = os.open(path, os.O_WRONLY | os.O_APPEND)
direct = os.open(path, os.O_WRONLY)
for n in range(1, 61):
    os.read(ready, 1)
    os.pwrite(f, bytes([n]), 0)
    os.pwrite(direct, bytes([n]), 2000)
    os.write(append, bytes([n]))
    assert os.pread(f, 1, 0) + os.pread(f, 1, 2000) + os.pread(f, 1, 4095 + n) == bytes([n] * 3), n
    assert page[0] == page[2000] == n, n
os.kill(child, 9)
os.waitpid(child, 0)
assert os.pread(f, 4096, 0) == page[:]
assert os.pread(f, 100, 4096) == bytes(range(1, 61))
";

#[test_needs(fuse, python)]
fn a_store_through_a_mapping_is_read_on_another_host_at_once() {
    let (fixture, _hosts) = two_hosts("mappings-two");
    run(&fixture, STORE_HERE_READ_THERE, &["a", "b"]);
}

const STORE_HERE_READ_THERE: &str = "
import errno, mmap, os, sys
here, there = sys.argv[1:]
f = os.open(here, os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 8192)
page = mmap.mmap(f, 8192)
for n in range(10):
    page[5000] = n
    if n % 2: page.flush()
    with open(there, 'rb') as g: assert g.read()[5000] == n, n
g = os.open(there, os.O_RDWR)
for n in range(10):
    os.pwrite(g, bytes([n + 1]), 5001)
    assert (page[5000], page[5001]) == (9 + n, n + 1), n
    page[5000] += 1
    assert os.pread(g, 2, 5000) == bytes([10 + n, n + 1]), n
try:
    mmap.mmap(g, 8192)
    sys.exit('two hosts have a shared mapping')
except OSError as e:
    assert e.errno == errno.ENODEV, e
assert mmap.mmap(g, 8192, flags=mmap.MAP_PRIVATE)[5000] == 19
page.flush()
";

/// The kernel drops pages when size or modification time have changed; here neither has.
#[test_needs(fuse, python)]
fn a_reader_sees_a_change_whose_time_was_set_back() {
    let (fixture, _hosts) = two_hosts("mappings-time");
    run(&fixture, CHANGE_AND_SET_BACK, &["a", "b"]);
}

const CHANGE_AND_SET_BACK: &str = "
import mmap, os, sys
here, there = sys.argv[1:]
with open(there, 'wb') as g: g.write(b'a' * 9000)
f = open(here, 'rb', buffering=0)
shown = mmap.mmap(f.fileno(), 9000, access=mmap.ACCESS_READ)
assert f.read() == b'a' * 9000 and shown[8000] == ord('a')
was = os.stat(there)
for n in range(5):
    what = bytes([98 + n]) * 9000
    g = os.open(there, os.O_WRONLY)
    os.pwrite(g, what, 0)
    os.close(g)
    os.utime(there, ns=(was.st_atime_ns, was.st_mtime_ns))
    f.seek(0)
    assert f.read() == what, n
    assert shown[8000] == what[0], n
    assert os.stat(here).st_mtime_ns == was.st_mtime_ns
with open(there, 'ab', buffering=0) as other, open(here, 'ab', buffering=0) as own:
    for n in range(5):
        for log in other, own:
            log.write(b'line %d\\n' % n)
            assert f.read() == b'line %d\\n' % n, n
os.truncate(there, 100)
f.seek(0)
assert f.read() == what[:100]
";

/// Each writer has its own bytes in pages that all writers share.
#[test_needs(fuse, python)]
fn concurrent_mappings_and_writes_of_two_hosts_lose_nothing() {
    let (fixture, _hosts) = two_hosts("mappings-load");
    run(&fixture, ALL_AT_ONCE, &["a", "b"]);
}

const ALL_AT_ONCE: &str = "
import mmap, os, struct, sys
here, there = sys.argv[1:]
ROUNDS, PAGES = 30, 3
f = os.open(here, os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 4096 * PAGES)
def store(number):
    pages = mmap.mmap(os.open(here, os.O_RDWR), 4096 * PAGES)
    for n in range(1, ROUNDS + 1):
        for at in range(number * 8, 4096 * PAGES, 4096): pages[at:at + 8] = struct.pack('<Q', n)
        if n % 20 == 0: pages.flush()
def write(number, path, flags):
    g = os.open(path, flags)
    for n in range(1, ROUNDS + 1):
        for at in range(number * 8, 4096 * PAGES, 4096): os.pwrite(g, struct.pack('<Q', n), at)
def probe(number):
    for n in range(ROUNDS):
        os.stat(there)
        open(there, 'rb').read()
        with open(here + 'other', 'wb') as other:
            other.write(b'x' * 10000)
            other.truncate(5)
jobs = [(store,), (store,), (write, here, os.O_RDWR), (write, here, os.O_WRONLY),
        (write, there, os.O_RDWR), (write, there, os.O_WRONLY), (probe,)]
children = []
for number, (job, *arguments) in enumerate(jobs):
    child = os.fork()
    if not child:
        try: job(number, *arguments)
        except BaseException as e:
            print(number, e, flush=True)
            os._exit(1)
        os._exit(0)
    children.append(child)
assert not any([os.waitpid(child, 0)[1] for child in children])
for path in here, there:
    data = open(path, 'rb').read()
    for at in range(0, 4096 * PAGES, 4096):
        assert struct.unpack_from('<6Q', data, at) == (ROUNDS,) * 6, (path, at)
";

#[test_needs(fuse, python)]
fn sqlite_refuses_a_second_host_instead_of_losing_commits() {
    let (fixture, _hosts) = two_hosts("mappings-sqlite");
    run(&fixture, SQLITE_ON_TWO_HOSTS, &["a", "b"]);
}

const SQLITE_ON_TWO_HOSTS: &str = "
import sqlite3, sys
here, there = sys.argv[1:]
a = sqlite3.connect(here, isolation_level=None)
assert a.execute('pragma journal_mode=wal').fetchone() == ('wal',)
a.execute('create table t(n)')
b = sqlite3.connect(there, isolation_level=None, timeout=1)
for n in range(10):
    a.execute('insert into t values(?)', (n,))
    try: b.execute('insert into t values(1000)')
    except sqlite3.OperationalError: continue
    sys.exit('the second host wrote')
assert a.execute('select count(*), sum(n) from t').fetchone() == (10, 45)
b.close()
a.close()
c = sqlite3.connect(there)
assert c.execute('select count(*), sum(n) from t').fetchone() == (10, 45)
assert c.execute('pragma integrity_check').fetchone() == ('ok',)
";

/// An export bypasses the page cache, so a previously cached page may be stale.
#[test_needs(fuse, python)]
fn a_late_store_through_a_mapping_is_an_error_and_logged() {
    let fixture = Fixture::new("mappings-late");
    let _host = fixture.mount("a");
    run(&fixture, STORE_DURING_EXPORT, &["a"]);
    fixture.wait_for_log("a", |line| line.contains("late_write_back"));
}

const STORE_DURING_EXPORT: &str = "
import errno, mmap, os, subprocess, sys
path, lunfs = sys.argv[1], os.environ['LUNFS']
f = os.open(path, os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 8192)
page = mmap.mmap(f, 8192)
page[0] = 7
socket = os.path.join(os.path.dirname(os.path.dirname(path)), 'sock')
subprocess.run([lunfs, 'export', 'nbd', path, '--socket', socket], check=True)
assert os.pread(f, 1, 0) == b'\\x07'
page[0] = 8
try:
    page.flush()
    sys.exit('it was written')
except OSError as e:
    assert e.errno == errno.EIO, e
assert os.pread(f, 1, 0) == b'\\x07'
subprocess.run([lunfs, 'unexport', path], check=True)
assert os.pread(f, 1, 0) == b'\\x07'
page[0] = 9
page.flush()
assert os.pread(f, 1, 0) == b'\\x09'
";

/// Regression: the first host's kernel zeroed its page beyond the stale EOF, and wrote the zeroes
/// back once it learned the new size.
#[test_needs(fuse, python)]
fn remote_append_survives_a_local_mapping() {
    let (fixture, _hosts) = two_hosts("mappings-append");
    run(&fixture, APPEND_THERE_STORE_HERE, &["a", "b"]);
}

const APPEND_THERE_STORE_HERE: &str = "
import mmap, os, sys
here, there = sys.argv[1:]
f = os.open(here, os.O_RDWR | os.O_CREAT)
expected = bytearray(b'a' * 100)
os.write(f, expected)
page = mmap.mmap(f, 100)
page[0] = 1
def append():
    with open(here, 'ab') as own: own.write(b'own')
    expected.extend(b'own')
probes = [lambda: os.stat(here), lambda: os.pread(f, 200, 0), append, lambda: os.lseek(f, 0, 2)]
for n, probe in enumerate(probes * 3):
    with open(there, 'ab') as g:
        g.write(bytes([n]) * 50)
        g.flush()
        os.fsync(g.fileno())
    expected.extend(bytes([n]) * 50)
    page[0] = n
    os.fsync(f)
    page[1] = n
    expected[:2] = n, n
    probe()
    for path in here, there:
        with open(path, 'rb') as g: found = g.read()
        assert found == expected, (n, path, found, expected)
    assert os.pread(f, 10000, 0) == expected, n
    assert os.lseek(f, 0, os.SEEK_END) == len(expected), n
";

/// Regression: a `stat` between the append and the invalidation of the last page gave the kernel
/// the new size, and its write-back zeroed the appended bytes.
#[test_needs(fuse, python)]
fn append_survives_a_mapping_of_the_last_page() {
    let fixture = Fixture::new("mappings-last");
    let _host = fixture.mount("a");
    run(&fixture, APPEND_DURING_STORES, &["a"]);
}

const APPEND_DURING_STORES: &str = "
import ctypes, mmap, os, sys
path = sys.argv[1]
f = os.open(path, os.O_RDWR | os.O_CREAT)
expected = bytearray(b'a' * 100)
os.write(f, expected)
page = mmap.mmap(f, 100)
def store():
    # Not `fsync`, which would wait for the append.
    sync = ctypes.CDLL(None).sync_file_range
    sync.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
    count = 0
    while True:
        count = count % 250 + 1
        page[10] = count
        sync(f, 0, 0, 2)
def probe():
    while True: os.stat(path)
children = []
for job in store, probe:
    child = os.fork()
    if not child: job()
    children.append(child)
log = os.open(path, os.O_WRONLY | os.O_APPEND)
for n in range(150):
    line = b'line %03d,' % n
    os.write(log, line)
    expected.extend(line)
    found = os.pread(f, 10000, 0)
    assert found[100:] == expected[100:], (n, found, expected)
for child in children:
    os.kill(child, 9)
    os.waitpid(child, 0)
with open(path, 'rb') as g: assert g.read()[100:] == expected[100:]
";

#[test_needs(fuse, python)]
fn store_beyond_old_eof_works_right_after_growth() {
    let fixture = Fixture::new("mappings-behind");
    let _host = fixture.mount("a");
    run(&fixture, STORE_BEYOND_THE_OLD_END, &["a"]);
}

const STORE_BEYOND_THE_OLD_END: &str = "
import mmap, os, sys
path = sys.argv[1]
f = os.open(path, os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 8192)
pages = mmap.mmap(f, 8192)
log = os.open(path, os.O_WRONLY | os.O_APPEND)
ways = [lambda end: os.write(log, b'w'), lambda end: os.pwrite(f, b'w', end),
        lambda end: os.ftruncate(f, end + 1), lambda end: os.posix_fallocate(f, end, 1),
        lambda end: os.pwrite(log, b'w', end), lambda end: os.copy_file_range(f, f, 1, 0, end)]
for n, grow in enumerate(ways * 4):
    os.ftruncate(f, 4200)
    pages[4100] = n
    pages.flush()
    grow(4200)
    pages[4200] = n + 1
    pages[4100] = n + 2
    pages.flush()
    assert os.fstat(f).st_size == 4201
    with open(path, 'rb') as g: found = g.read()
    assert (found[4100], found[4200], len(found)) == (n + 2, n + 1, 4201), (n, found[4100:])
";

/// Regression: the reader's cached pages made those of the second process count as stale.
#[test_needs(fuse, python)]
fn store_survives_stale_pages_of_an_earlier_reader() {
    let (fixture, _hosts) = two_hosts("mappings-reader");
    run(&fixture, STORE_AFTER_A_READER, &["a", "b"]);
}

const STORE_AFTER_A_READER: &str = "
import mmap, os, sys
here, there = sys.argv[1:]
with open(there, 'wb') as g: g.write(b'a' * 20000)
reader = os.open(here, os.O_RDONLY)
assert os.pread(reader, 20000, 0) == b'a' * 20000
g = os.open(there, os.O_WRONLY)
os.pwrite(g, b'b', 9000)
os.close(g)
f = os.open(here, os.O_RDWR)
pages = mmap.mmap(f, 20000)
pages[0] = pages[9001] = ord('c')
pages.flush()
os.fsync(f)
with open(there, 'rb') as g: found = g.read()
assert (found[0], found[9000:9002]) == (ord('c'), b'bc'), found[9000:9002]
";

/// Regression: all pages of the failed write counted as stale.
#[test_needs(fuse, python)]
fn stores_survive_a_failed_write_to_the_same_pages() {
    let fixture = Fixture::new("mappings-full");
    let _host = fixture.mount("a");
    run(&fixture, STORE_AND_FAIL, &["a"]);
}

const STORE_AND_FAIL: &str = "
import errno, mmap, os, sys
path = sys.argv[1]
f = os.open(path, os.O_RDWR | os.O_CREAT)
os.write(f, b'a' * 8192)
os.fsync(f)
full, at, size = os.open(path + '-full', os.O_WRONLY | os.O_CREAT), 0, 1 << 28
while size >= 4096:
    try:
        os.posix_fallocate(full, at, size)
        at += size
    except OSError as e:
        assert e.errno == errno.ENOSPC, e
        size //= 2
pages = mmap.mmap(f, 8192)
pages[5] = pages[4100] = 7
try:
    os.pwrite(f, b'b' * (1 << 20), 4200)
    sys.exit('there was space')
except OSError as e: assert e.errno == errno.ENOSPC, e
assert (pages[5], pages[4100]) == (7, 7)
pages.flush()
os.fsync(f)
found = os.pread(f, 8192, 0)
assert (found[5], found[4100], found[4101]) == (7, 7, ord('a'))
";

/// Regression: the first `lseek` returned 20,000.
#[test_needs(fuse, python)]
fn reader_sees_a_remote_truncate() {
    let (fixture, _hosts) = two_hosts("mappings-cut");
    run(&fixture, CUT_THERE_SEEK_HERE, &["a", "b"]);
}

const CUT_THERE_SEEK_HERE: &str = "
import os, sys
here, there = sys.argv[1:]
with open(there, 'wb') as g: g.write(b'a' * 20000)
f = os.open(here, os.O_RDONLY)
assert len(os.pread(f, 30000, 0)) == 20000
for size in 300, 9000, 100:
    os.truncate(there, size)
    assert os.lseek(f, 0, os.SEEK_END) == size
    found = os.pread(f, 30000, 0)
    assert (len(found), found[:100]) == (size, b'a' * 100)
";

/// Regression: a backup read the byte from before the store.
#[test_needs(fuse, python)]
fn read_only_export_sees_mapped_stores() {
    let fixture = Fixture::new("mappings-export");
    let _host = fixture.mount("a");
    let mut child = start(&fixture, STORE_AND_WAIT, &["a"]);
    let mut message = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut next = || {
        let mut line = String::new();
        message.read_line(&mut line).expect("it notify something");
        line
    };
    assert_eq!(next(), "mapped\n");
    run_ok(&fixture, &["export", "nbd", "a/file", "--read-only", "--socket", "sock"]);
    let mut client = Client::connect(&fixture.0.join("sock"));
    assert_eq!(client.read(5000, 1), Ok(vec![0]));
    let mut stdin = child.stdin.take().expect("it is piped");
    for stored in 1..4 {
        std::io::Write::write_all(&mut stdin, b"\n").expect("it reads");
        assert_eq!(next(), "stored\n");
        assert_eq!(client.read(5000, 1), Ok(vec![stored]));
    }
    drop(stdin);
    assert!(lunfs_harness::finish(child).status.success());
}

const STORE_AND_WAIT: &str = "
import mmap, os, sys
f = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(f, 8192)
pages = mmap.mmap(f, 8192)
print('mapped', flush=True)
for n, line in enumerate(sys.stdin):
    pages[5000] = n + 1
    print('stored', flush=True)
";
