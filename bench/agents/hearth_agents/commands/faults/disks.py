"""The hosts' disks, and disk faults."""

import os
from pathlib import Path
from random import Random

from ...network import Host, run_command
from ...stores import MIB

DAMAGE_BYTES = 4_096
DAMAGE_INTERVAL_BYTES = MIB
FIRST_DAMAGE_OFFSET = MIB // 4
"""The damage spares the headers of files. It still reaches the smallest files with blocks, which have half a MiB."""
FINITE_BYTES = [value for value in range(256) if value & 0x7F != 0x7F]
"""Bytes that form no NaN. On a CPU, a NaN in an unused part of a page corrupts outputs even if a store has noticed the
damage.
"""


def mount_disk(host: Host, size_bytes: int) -> None:
    """Mounts a new ext4 file system on a host's `disk`, until the host's later processes have exited."""
    image = host.processes.folder / "disk.img"
    with image.open("wb") as file:
        file.truncate(size_bytes)
    run_command(f"mkfs.ext4 -q -m 0 {image}")
    run_command(f"mount -o loop,noinit_itable {image} {host.disk}")
    host.processes.callback(run_command, f"umount --lazy {host.disk}")


def damage_files(disk: Path) -> None:
    """Overwrites `DAMAGE_BYTES` in each `DAMAGE_INTERVAL_BYTES` of every file with random bytes."""
    noise = bytes(Random(0).choices(FINITE_BYTES, k=DAMAGE_BYTES))
    for path in disk.rglob("*"):
        if not path.is_file():
            continue
        with path.open("r+b") as file:
            for offset in range(FIRST_DAMAGE_OFFSET, path.stat().st_size - DAMAGE_BYTES, DAMAGE_INTERVAL_BYTES):
                os.pwrite(file.fileno(), noise, offset)
            os.fsync(file.fileno())


def fill_disk(disk: Path) -> None:
    """Takes all free space on a disk, as another process would."""
    run_command(f"sync --file-system {disk}")
    with (disk / "filler").open("wb") as file:
        filled_bytes = 0
        step_bytes = 256 * MIB
        while step_bytes >= os.statvfs(disk).f_bsize:
            try:
                os.posix_fallocate(file.fileno(), filled_bytes, step_bytes)
                filled_bytes += step_bytes
            except OSError:
                step_bytes //= 2
