"""The deployment that all tests share, because a server takes about a minute to start."""

from collections.abc import Iterator

import pytest
from deployment import Deployment
from sglang_releases import IS_OLDEST

# SGLang 0.5.21 cannot load a linker from another package, and passes no hints to a backend. The recipes are those for 1.0.
collect_ignore = ["recipes", "test_hints.py", "test_linker.py"] if IS_OLDEST else []


@pytest.fixture(scope="session")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """A running deployment. Each test uses new prompts, and leaves the servers running with the original weights."""
    folder = tmp_path_factory.mktemp("deployed")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("HEARTH_SOCKET_DIR", str(folder))
        environment.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        deployment = Deployment(folder)
        try:
            deployment.start()
            yield deployment
        finally:
            deployment.kill()
