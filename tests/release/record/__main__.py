"""Records the golden files of the version in Cargo.toml with the development build. `make golden` runs it."""

import os
import sys
import tempfile
import tomllib
from pathlib import Path

from programs import Build

from . import GOLDEN, ROOT
from .archive import pack
from .cluster import write_cluster
from .folders import write_folders
from .names import read_names


def main() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    output = GOLDEN / version
    if output.exists():
        sys.exit(f"golden: {output} exists, and the files of a release never change; raise the version in Cargo.toml")

    os.environ["HEARTH_SOCKET_DIR"] = "off"
    build = Build(Path(os.environ["BINARIES"]))
    with tempfile.TemporaryDirectory() as folders, tempfile.TemporaryDirectory() as cluster:
        write_folders(build, Path(folders))
        write_cluster(build, Path(cluster))
        output.mkdir()
        pack(Path(folders), output / "folders.tar.gz")
        pack(Path(cluster), output / "cluster.tar.gz")
    (output / "names.txt").write_text("".join(f"{name}\n" for name in sorted(read_names(ROOT, build))))


if __name__ == "__main__":
    main()
