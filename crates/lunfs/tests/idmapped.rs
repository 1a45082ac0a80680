//! ID-mapped mounts, and the privileges of callers whose requests carry no IDs.

use lunfs_harness::Fixture;
use lunfs_harness::python::run;
use lunfs_needs::test_needs;

/// The new mount shows the IDs from 0 on the volume as those from 70000.
#[test_needs(fuse, linux_6_12, python)]
fn an_id_mapped_mount_shifts_owners_and_grants_no_privilege() {
    let fixture = Fixture::new("shift");
    let _host = fixture.mount("a");
    run(&fixture, &[AS_USER, SHIFTED].concat(), &["a"]);
}

#[test_needs(fuse, python)]
fn writes_keep_set_id_bits_according_to_their_caller() {
    let fixture = Fixture::new("set-id");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    run(&fixture, &[AS_USER, SET_IDS].concat(), &["a", "b"]);
}

const AS_USER: &str = "
import ctypes, errno, mmap, os, sys, traceback
def as_user(number, job):
    child = os.fork()
    if not child:
        try:
            os.setgroups([])
            os.setgid(number)
            os.setuid(number)
            job()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
";

const SHIFTED: &str = "
c = ctypes.CDLL(None, use_errno=True)
NEW_USERS, OPEN_TREE, MOUNT_SETATTR, CLONE, EMPTY_PATH, IDMAP = 1 << 28, 428, 442, 1, 4096, 1 << 20
def checked(result):
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result
def user_namespace():
    (ready, signal), (wait, end) = os.pipe(), os.pipe()
    child = os.fork()
    if not child:
        os.close(end)
        c.unshare(NEW_USERS)
        os.close(signal)
        os.read(wait, 1)
        os._exit(0)
    os.close(signal)
    os.read(ready, 1)
    for name in 'uid_map', 'gid_map':
        with open(f'/proc/{child}/{name}', 'w') as ids: ids.write('0 70000 1000')
    namespace = os.open(f'/proc/{child}/ns/user', os.O_RDONLY)
    os.close(end)
    os.waitpid(child, 0)
    return namespace
def owner(path):
    found = os.lstat(path)
    return found.st_uid, found.st_gid

plain = sys.argv[1]
os.mkdir(plain)
change = (ctypes.c_uint64 * 4)(IDMAP, 0, 0, user_namespace())
shifted = checked(c.syscall(OPEN_TREE, -1, plain.encode(), CLONE))
checked(c.syscall(MOUNT_SETATTR, shifted, b'', EMPTY_PATH, change, ctypes.c_size_t(32)))
os.fchdir(shifted)
assert owner('.') == (70000, 70000)

def create():
    os.mkdir('dir')
    os.symlink('dir', 'link')
    os.mkfifo('fifo')
    with open('file', 'w') as file: file.write('data')
as_user(70000, create)
for name in 'dir', 'link', 'fifo', 'file':
    assert (owner(name), owner(f'{plain}/{name}')) == ((70000, 70000), (0, 0)), name
os.chown('dir', 70005, 70006)
assert owner(f'{plain}/dir') == (5, 6)

def trespass():
    assert not os.access('file', os.W_OK)
as_user(70005, trespass)

def fill():
    file = os.open('file', os.O_WRONLY | os.O_APPEND)
    try:
        while True: os.write(file, bytes(1 << 18))
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
as_user(70000, fill)
with open(f'{plain}/reserve', 'wb', 0) as file: assert file.write(bytes(1 << 20)) == 1 << 20
";

/// The bits are set on the other host, so the writer's kernel does not know of them.
const SET_IDS: &str = "
here, there = sys.argv[1:]
open(here, 'w').close()
os.chown(here, 500, 500)
block = mmap.mmap(-1, 4096)
for direct in 0, os.O_DIRECT:
    for user, left in (0, 0o6666), (500, 0o2666), (501, 0o666):
        os.chmod(here, 0o666)
        file = os.open(here, os.O_WRONLY | direct)
        os.chmod(there, 0o6666)
        as_user(user, lambda: os.write(file, block))
        os.close(file)
        mode = os.stat(there).st_mode & 0o7777
        assert mode == left, (direct, user, oct(mode))
";
