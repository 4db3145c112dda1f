"""The builds between which these tests upgrade. `make test SUITE=release` and `make test SUITE=dist` run them."""

import os
import sys
import zipfile
from pathlib import Path

import pytest
from programs import Build
from record import GOLDEN


@pytest.fixture(params=sorted(folder.name for folder in GOLDEN.iterdir()))
def golden(request: pytest.FixtureRequest) -> Path:
    """The folder with the golden files of a release."""
    return GOLDEN / request.param


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """The contents of the wheel in the folder `DIST`. Without that variable, the development build stands for the release."""
    if "DIST" not in os.environ:
        return Build(Path(os.environ["BINARIES"]))

    folder = tmp_path_factory.mktemp("wheel")
    (wheel,) = Path(os.environ["DIST"]).glob("hearth_kv-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    (programs,) = folder.glob("*.data/scripts")
    for program in programs.iterdir():
        program.chmod(0o755)

    # `deploy/dist/emulate.sh` names a folder with the Python of another architecture.
    emulated_root = os.environ.get("QEMU_LD_PREFIX")
    python = f"{emulated_root}/usr/bin/python3" if emulated_root else sys.executable
    return Build(programs, python, {"PYTHONPATH": str(folder)})


@pytest.fixture(scope="session")
def previous_release() -> Build:
    """The build of an earlier commit, which `build_commit.sh` has left in the folder `PREVIOUS`."""
    folder = Path(os.environ["PREVIOUS"])
    return Build(folder, variables={"PYTHONPATH": str(folder / "python")})


@pytest.fixture(scope="session")
def next_release() -> Build:
    """The development build, with one frame version and one command version more (`is_next_release` in `hearth-proto`)."""
    return Build(Path(os.environ["BINARIES"]), variables={"HEARTH_TEST_NEXT_RELEASE": "1"})


@pytest.fixture(scope="session", autouse=True)
def sockets(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Sets a socket folder for the tests, so that nodes and clients do not use that of other processes."""
    os.environ["HEARTH_SOCKET_DIR"] = str(tmp_path_factory.mktemp("sockets"))
