"""Compares each file of a datastore, as lunfs and dissect.vmfs read it, and prints their number.

Arguments: the lunfs program, a new file on a file system that allows 64 TiB, and the extents.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from dissect.vmfs import LVM, VMFS  # type: ignore[import-untyped]

MIB = 1 << 20
LEVELS = {3: 1, 5: 1, 0x10D0: 2}


def files(directory: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    for entry in directory.iterdir():
        if entry.name in (".", ".."):
            continue
        inode = entry.file_descriptor
        if inode.is_dir():
            yield from files(inode, f"{prefix}{entry.name}/")
        else:
            yield prefix + entry.name, inode


def blocks(vmfs: Any, table: Iterable[int], levels: int) -> Iterator[int]:
    """The numbers of the blocks below a table that are no holes."""
    for index, address in enumerate(table):
        if address and levels:
            raw = memoryview(vmfs.resources.read(address))
            below = raw.cast("Q") if vmfs.is_vmfs6 else raw.cast("I")
            first = index * len(below) ** levels
            yield from (first + it for it in blocks(vmfs, below, levels - 1))
        elif address:
            yield index


def data(fd: int) -> Iterator[int]:
    """The numbers of the MiB in which a file has data."""
    at = 0
    while True:
        try:
            at = os.lseek(fd, at * MIB, os.SEEK_DATA) // MIB + 1
        except OSError:
            return
        yield at - 1


def compare(inode: Any, fd: int, path: str) -> None:
    """Skips only what is a hole for both readers."""
    assert os.fstat(fd).st_size == inode.size, path
    wanted: Iterable[int] = range(inode.size // MIB + 1)
    levels = LEVELS.get(int(inode.zla))
    if levels and inode.block_size == MIB:
        wanted = {0, *data(fd), *blocks(inode.vmfs, inode.blocks, levels)}
    stream = inode.open()
    for at in wanted:
        stream.seek(at * MIB)
        assert stream.read(MIB) == os.pread(fd, MIB, at * MIB), (path, at)


def main(lunfs: str, copy: str, *images: str) -> None:
    extents = [Path(it).open("rb") for it in images]  # noqa: SIM115
    is_bare = os.pread(extents[0].fileno(), 4, MIB) == bytes(4)
    vmfs = VMFS(extents[0] if is_bare else LVM(extents).volumes[0].open())
    command = [lunfs, "import", *images]
    listed = json.loads(subprocess.check_output([*command, "--files", "--json"]))
    ours = {it["path"].split("/", 4)[4]: it["obstacle"] for it in listed["files"]}
    theirs = dict(files(vmfs.root, ""))
    assert ours.keys() == theirs.keys(), ours.keys() ^ theirs.keys()
    for path, inode in theirs.items():
        if inode.is_symlink():
            assert f"target {inode.link} " in ours[path], path
        elif inode.is_rdm():
            assert "raw device mapping" in ours[path], path
        else:
            subprocess.check_output([*command, f"--extract={path}", "--output", copy])
            with open(copy, "rb") as file:
                os.unlink(copy)
                compare(inode, file.fileno(), path)
    print(len(theirs))


if __name__ == "__main__":
    main(*sys.argv[1:])
