"""The quickstart as a new user without a GPU follows it: with empty caches, and each way to install Hearth.

The test needs crates.io, PyPI and Hugging Face. Its duration, which pytest prints, is the time to the first proven hit.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace

import pytest
from pages import ROOT
from substitutions import QUICKSTART
from terminals import Terminals


@pytest.fixture
def terminals(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminals]:
    """Terminals in an empty directory, with an empty Python environment."""
    folder = tmp_path_factory.mktemp("guide")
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
    # Each test leaves 9 GB.
    shutil.rmtree(folder / "cache", ignore_errors=True)
    shutil.rmtree(environment)


@pytest.mark.parametrize("source", ["clone", "git", "wheel"])
def test_the_unchanged_quickstart_leads_to_a_hit(terminals: Terminals, source: str):
    page = replace(QUICKSTART, substitutions=())
    install, start_node, show_status, *_for_gpu, install_engine, start_engine, verify, _store, _resume = page.read_blocks()
    installations = {
        "clone": f"git clone --quiet {ROOT} clone && cd clone && {install}",
        "git": f"pip install git+file://{ROOT}",
        "wheel": f"pip install {ROOT}/dist/hearth_kv-*.whl",
    }
    terminals.run(installations[source])
    terminals.start(start_node)
    terminals.wait_for_url("http://localhost:7402/readyz")
    terminals.wait_until(lambda: " up " in terminals.run(show_status))

    terminals.run(install_engine)
    terminals.start(start_engine)
    terminals.wait_for_url("http://localhost:8000/health")
    page.check_output(terminals.run(verify), "loaded 2048 tokens", "the answers are equal")
