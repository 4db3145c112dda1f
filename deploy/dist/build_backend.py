"""The build backend for `pip install .` in a clone (PEP 517).

It builds the release wheel with this host's compiler, so the wheel may not run on older systems.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

PYTHON_VERSION_MIN = (3, 11)


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None) -> str:
    """Compiles the binaries and the Python module, and writes the wheel. Returns its file name."""
    if sys.version_info < PYTHON_VERSION_MIN:
        raise SystemExit(f"Hearth needs Python 3.11 or newer, and this is {sys.version.split()[0]}; use another environment")
    # Older versions of Python cannot import this module.
    from package import CRATES, ROOT, Release

    # Use the same directories as the Makefile, so that the clone stays clean and a second installation compiles nothing.
    cache_home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    target = ROOT / os.environ.setdefault("CARGO_TARGET_DIR", str(cache_home / "hearth/target"))
    os.environ["PATH"] = f"{Path.home() / '.cargo/bin'}{os.pathsep}{os.environ['PATH']}"
    os.environ["PYO3_PYTHON"] = sys.executable

    subprocess.run([ROOT / "scripts/setup.sh"], check=True)
    packages = [f"--package={crate}" for crate in CRATES]
    subprocess.run(["cargo", "build", "--locked", "--profile=dist", *packages], cwd=ROOT, check=True)

    with tempfile.TemporaryDirectory() as work:
        return Release(target / "dist", Path(wheel_directory).resolve(), Path(work)).write_wheel()


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """Always fails, because Hearth's source is distributed only as its repository."""
    raise NotImplementedError("Hearth has no source distribution; build a wheel")
