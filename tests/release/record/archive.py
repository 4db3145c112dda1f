"""Archives of data folders."""

import subprocess
from pathlib import Path


def pack(folder: Path, archive: Path) -> None:
    """Writes the contents of `folder` without its logs into a new archive."""
    assert not archive.exists(), "a golden file is never replaced"
    # Slabs are mostly zeros, which tar skips only if the file has holes.
    for slab in folder.rglob("*.slab"):
        subprocess.run(["fallocate", "--dig-holes", slab], check=True)
    # RocksDB's files `LOG` are only diagnostic. Its write-ahead logs also end with `.log`, but are in subfolders.
    names = sorted(path.name for path in folder.iterdir() if path.suffix != ".log")
    options = ["--sparse", "--exclude=LOG*", "--owner=0", "--group=0", "--sort=name"]
    subprocess.run(["tar", "-czf", archive, *options, *names], cwd=folder, check=True)


def unpack(archive: Path, folder: Path) -> None:
    subprocess.run(["tar", "-xzf", archive], cwd=folder, check=True)
