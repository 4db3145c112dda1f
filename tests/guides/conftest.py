"""Fixtures that prepare what a guide expects of its reader: an environment, a model and a running node."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pages import ROOT
from substitutions import MODEL_FOLDER, QUICKSTART, TENANTS, VARIABLES
from terminals import Terminals

CACHE_DIR = Path(os.environ["CACHE_DIR"])
"""The folder with the environments that the Makefile installs."""


@pytest.fixture
def terminals(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminals]:
    """Terminals in an empty folder, with the Python environment that the test's mark `environment` names."""
    (name,) = request.node.get_closest_marker("environment").args
    environment = CACHE_DIR / name
    # The other environments use packages of vLLM's, and SGLang compiles with its `ninja`.
    programs = [Path(os.environ["HEARTHD"]).parent, environment / "venv/bin", CACHE_DIR / "vllm/venv/bin"]
    variables = {
        **VARIABLES,
        "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]]),
        "PYTHONPATH": os.pathsep.join([os.environ["PYTHONPATH"], str(ROOT / "bench/agents")]),
        "TORCH_EXTENSIONS_DIR": str(environment / "extensions"),
        "VLLM_CACHE_ROOT": str(environment / "cache"),
    }
    # The folder has a short name, because the path of the node's socket is limited to 108 bytes.
    terminals = Terminals(tmp_path_factory.mktemp("guide"), variables)
    yield terminals
    terminals.close()


@pytest.fixture
def node(terminals: Terminals) -> None:
    """Installs Hearth and starts a node, with the first commands of the quickstart."""
    install, start_node, *_ = QUICKSTART.read_blocks()
    terminals.run(install)
    terminals.start(start_node)
    terminals.wait_for_url("http://localhost:7402/readyz")


@pytest.fixture
def tenant(terminals: Terminals) -> Iterator[None]:
    """Starts a node with TLS, and gives the terminals the certificate of a tenant. Another tenant must see nothing of it."""
    install, start_node, *_ = QUICKSTART.read_blocks()
    (create_namespace,) = TENANTS.read_blocks()
    terminals.run(install)
    terminals.run("hearth certs init && hearth certs issue node node-certificate && hearth certs issue operator")
    terminals.start(f"export HEARTH_TLS_DIR=node-certificate HEARTH_PROBE_LISTEN=127.0.0.1:7403\n{start_node}")
    terminals.wait_for_url("http://localhost:7403/readyz")
    terminals.run(create_namespace)
    terminals.run(create_namespace.replace("team-a", "team-b"))
    terminals.use_certificates(terminals.folder / "team-a", terminals.folder / "operator")
    yield
    assert [model["namespace"] for model in json.loads(terminals.run("hearth status -o json"))["models"]] == ["team-a"]
    assert json.loads(terminals.run("hearth status -o json --tls-dir team-b"))["models"] == []


@pytest.fixture(scope="session")
def written_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a tiny model, with the tokens that vLLM's parsers for Qwen3 look for."""
    folder = tmp_path_factory.mktemp("model")
    words = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
    code = f"from text_model import write_model; write_model({str(folder)!r}, words={words})"
    subprocess.run([CACHE_DIR / "vllm/venv/bin/python", "-c", code], cwd=ROOT / "tests/engines/support", check=True)
    return folder


@pytest.fixture
def model(terminals: Terminals, written_model: Path) -> None:
    """Puts the tiny model where the substituted commands expect it."""
    (terminals.folder / MODEL_FOLDER).symlink_to(written_model)
