"""The stores by their names on the command line, and their installed releases."""

import hashlib
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import hearth

from ..processes import find_program
from . import Store
from .files import FileTierStore
from .hearth import HearthStore, run_checked
from .lmcache import LmcacheStore
from .mooncake import MooncakeStore

STORES: dict[str, type[Store]] = {
    "none": Store,
    "hearth": HearthStore,
    "lmcache": LmcacheStore,
    "mooncake": MooncakeStore,
    "files": FileTierStore,
}


class NotInstalledError(Exception):
    """A store lacks one of its packages."""


def find_release(store: type[Store]) -> str:
    """Returns the versions of a store and of vLLM. Hearth's has a digest of its code, because all builds have one version.

    Raises:
        NotInstalledError: One of the store's packages is missing.
    """
    releases = []
    if store is HearthStore:
        node = find_program("hearthd")
        releases.append(f"{run_checked([node, '--version']).strip()} (build {digest_build(Path(node))})")
    for package in [*store.packages, "vllm"]:
        try:
            releases.append(f"{package} {version(package)}")
        except PackageNotFoundError:
            raise NotInstalledError(f"the package {package} is not installed") from None
    return ", ".join(releases)


def digest_build(node: Path) -> str:
    """Returns a short digest of the node's program and of Hearth's Python package."""
    package_files = [path for path in Path(hearth.__file__).parent.rglob("*") if path.suffix in (".py", ".so", ".toml")]
    digest = hashlib.sha256()
    for path in [node, *sorted(package_files)]:
        digest.update(path.read_bytes())
    return digest.hexdigest()[:8]
