"""The quickstart as a new user without a GPU follows it: with the wheel in `DIST`, empty caches, and no substitution.

The test needs PyPI and Hugging Face. Its duration, which pytest prints, is the time to the first proven hit.
"""

import os
import shutil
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
    """Terminals in a folder that has only the wheel and an empty Python environment."""
    folder = tmp_path_factory.mktemp("guide")
    (wheel,) = Path(os.environ["DIST"]).glob("hearth_kv-*.whl")
    shutil.copy(wheel, folder)
    environment = folder / "venv"
    subprocess.run([sys.executable, "-m", "venv", environment], check=True)

    variables = {
        "PATH": os.pathsep.join([str(environment / "bin"), os.environ["PATH"]]),
        "VIRTUAL_ENV": str(environment),
        # pip, uv, Hugging Face and vLLM have their caches there.
        "XDG_CACHE_HOME": str(folder / "cache"),
        "VLLM_NO_USAGE_STATS": "1",
    }
    terminals = Terminals(folder, variables)
    yield terminals
    terminals.close()


def test_the_unchanged_quickstart_leads_from_the_wheel_to_a_hit(terminals: Terminals):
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
