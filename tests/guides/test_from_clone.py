"""The quickstart as a new user without a GPU follows it: in a new clone, with empty caches and no substitution.

The test needs crates.io, PyPI and Hugging Face. Its duration, which pytest prints, is the time to the first proven hit.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from substitutions import QUICKSTART
from terminals import Terminals


@pytest.fixture
def terminals(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminals]:
    """Terminals in a clone of the last commit, with an empty Python environment."""
    folder = tmp_path_factory.mktemp("guide")
    subprocess.run(["git", "clone", "--quiet", Path(__file__).parents[2], folder], check=True)
    environment = folder / "venv"
    subprocess.run([sys.executable, "-m", "venv", environment], check=True)

    variables = {
        "PATH": os.pathsep.join([str(environment / "bin"), os.environ["PATH"]]),
        "VIRTUAL_ENV": str(environment),
        # Hearth's build, pip, uv, Hugging Face and vLLM have their caches there.
        "XDG_CACHE_HOME": str(folder / "cache"),
        "VLLM_NO_USAGE_STATS": "1",
    }
    terminals = Terminals(folder, variables)
    yield terminals
    terminals.close()


def test_the_unchanged_quickstart_leads_from_a_clone_to_a_hit(terminals: Terminals):
    page = replace(QUICKSTART, substitutions=())
    install, start_node, show_status, *_for_gpu, install_engine, start_engine, verify, _store, _resume = page.read_blocks()
    terminals.run(install)
    terminals.start(start_node)
    terminals.wait_for_url("http://localhost:7402/readyz")
    terminals.wait_until(lambda: " up " in terminals.run(show_status))

    terminals.run(install_engine)
    terminals.start(start_engine)
    terminals.wait_for_url("http://localhost:8000/health")
    page.check_output(terminals.run(verify), "loaded 2048 tokens", "the answers are equal")
