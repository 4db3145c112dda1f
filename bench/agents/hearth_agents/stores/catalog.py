"""The stores by their names on the command line, and their installed releases."""

import hashlib
import inspect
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
    """One of a store's packages is missing."""


def find_release(store: type[Store]) -> str:
    """Returns the store and vLLM versions, and a digest of the module that configures the store.

    Hearth's builds all have one version, so its digest also covers the node binary and the Python package.

    Raises:
        NotInstalledError: One of the store's packages is missing.
    """
    releases = []
    files = [Path(inspect.getfile(store))]
    if store is HearthStore:
        node = Path(find_program("hearthd"))
        releases.append(run_checked([node, "--version"]).strip())
        package_files = [path for path in Path(hearth.__file__).parent.rglob("*") if path.suffix in (".py", ".so", ".toml")]
        files += [node, *sorted(package_files)]
    for package in [*store.packages, "vllm"]:
        try:
            releases.append(f"{package} {version(package)}")
        except PackageNotFoundError:
            raise NotInstalledError(f"the package {package} is not installed") from None

    digest = hashlib.sha256()
    for path in files:
        digest.update(path.read_bytes())
    return f"{', '.join(releases)} (digest {digest.hexdigest()[:8]})"
