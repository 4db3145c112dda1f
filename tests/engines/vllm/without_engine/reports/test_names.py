"""The names of a model and of its engine, which the adapter reads from the command line of vLLM's frontend."""

import shlex
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import test_segments
from configuration import served, write_model
from huggingface_hub import constants
from test_segments import Engine, engine, own_node, prompt
from test_tier import Memory

from hearth.engine.reports.names import ServingAddress
from hearth.vllm.names import served_names, serving_address
from hearth_testkit import Node, until

__all__ = ["engine", "own_node"]

DYNAMO = "/lib/dynamo/vllm/__main__.py"
API_SERVER = "/lib/vllm/entrypoints/openai/api_server.py"
CONFIG = "served_model_name: [a, b]\nhost: '::'\nport: 8005\nheadless: false\n"


@pytest.fixture
def run_as(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[str], None]:
    """Returns a function that sets the command line of this process. The working directory has the file `config.yaml`."""
    (tmp_path / "config.yaml").write_text(CONFIG)
    monkeypatch.chdir(tmp_path)
    return lambda command: monkeypatch.setattr(sys, "argv", shlex.split(command))


@pytest.mark.parametrize(
    ("command", "first_name", "expected"),
    [
        ("vllm serve org/m --served-model-name a b --port 1", "a", ["a", "b"]),
        ("vllm serve org/m --served-model-name old --served_model a b", "a", ["a", "b"]),
        ("vllm serve org/m --served-model-name=a,b", "a,b", ["a,b"]),
        ("vllm serve org/m --config config.yaml", "a", ["a", "b"]),
        ("vllm serve org/m --served-model-name c --config config.yaml", "c", ["c"]),
        ("vllm serve org/m", "org/m", ["org/m"]),
        (f"{DYNAMO} --model org/m --served-model-name 'a, b' c", "a, b", ["a", "b", "c"]),
        (f"{DYNAMO} --model org/m", "org/m", ["org/m"]),
        ("train.py --served-model-name reward other --config missing.yaml", "policy", ["policy"]),
    ],
)
def test_all_served_names_are_found(run_as, command: str, first_name: str, expected: list[str]):
    run_as(command)
    assert served_names(served(served_model_name=first_name)) == expected


@pytest.mark.parametrize(("typed", "other"), [("", "/"), ("/", "")])
def test_a_directory_is_a_name_with_and_without_a_trailing_slash(run_as, typed: str, other: str):
    model = write_model("tiny")
    run_as(f"vllm serve {model}{typed}")
    assert served_names(served(f"{model}{typed}")) == [f"{model}{typed}", f"{model}{other}"]


def test_an_offline_engine_has_the_repository_id_as_its_first_name(run_as, monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    repository, commit = tmp_path / "models--org--tiny", 40 * "a"
    snapshot = shutil.copytree(write_model("tiny"), repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    config = served("org/tiny")

    for command in ("vllm serve org/tiny", "vllm serve --port 1 org/tiny", f"{API_SERVER} --model org/tiny", "ray::actor"):
        run_as(command)
        assert served_names(config) == ["org/tiny", str(snapshot), f"{snapshot}/"]
    run_as(f"vllm serve {snapshot}")
    assert served_names(config)[0] == str(snapshot)


@pytest.mark.parametrize(
    ("command", "host", "port"),
    [
        ("vllm serve m", "", 8_000),
        ("vllm serve m --host 0.0.0.0 --port=8001 -dp 8", "0.0.0.0", 8_001),
        (f"{API_SERVER} --model m --host fd00::7", "fd00::7", 8_000),
        ("vllm serve m --config config.yaml", "::", 8_005),
        ("vllm serve m --port 8001 --config config.yaml", "::", 8_001),
        ("vllm serve m -dp 8 -dpl 4 --node-rank 1 --data-parallel-multi-port-external-lb", "", 8_001),
        ("vllm serve m -dp 8 -dpl 4 -dpr 3 -dpm", "", 8_002),
        ("vllm serve m -dp 8 -dpr 4 --headless", "", 0),
        ("vllm serve m --uds /run/vllm.sock", "", 0),
        ("serve.py --model m --port 8001", "", 8_001),
        ("train.py --model m --port any", "", 0),
        (f"{DYNAMO} --model m", "", 8_081),
    ],
)
def test_the_serving_address_of_rank_5(run_as, monkeypatch: pytest.MonkeyPatch, command: str, host: str, port: int):
    monkeypatch.setenv("DYN_SYSTEM_PORT", "8081")
    run_as(command)
    assert serving_address(5) == ServingAddress(host, port)


def test_engines_with_other_names_share_blocks_that_each_name_finds_and_purges(
    run_as, engine: Callable[..., Engine], own_node: Node, monkeypatch: pytest.MonkeyPatch
):
    def start(port: int, *names: str) -> Engine:
        run_as(f"vllm serve m --port {port} --served-model-name {' '.join(names)}")
        monkeypatch.setattr(test_segments, "served", lambda **flags: served(served_model_name=list(names), **flags))
        return engine(addr=own_node.addr, ranks=1)

    def engines_of(name: str) -> set[str]:
        return {instance for instance, _ in own_node.cached_tokens(name, tokens)}

    first, second, tokens = start(8_000, "v1", "latest"), start(8_001, "v2", "latest", "new"), prompt(600)
    first.serve(tokens)
    until(lambda: own_node.stored_tokens("latest", tokens) == 592)
    assert second.serve(tokens) == 592
    until(lambda: engines_of("latest") == {"127.0.0.1:8000", "127.0.0.1:8001"})
    until(lambda: engines_of("new") == {"127.0.0.1:8001"})

    own_node.purge("new")
    until(lambda: own_node.stored_tokens("v1", tokens) == 0)


def test_a_tier_reports_all_names_and_keeps_its_own_over_a_restart(run_as, own_node: Node):
    run_as("vllm serve m --served-model-name a b")
    for _ in range(2):
        memory = Memory([own_node.addr], served(served_model_name=["a", "b"], prefix_caching_hash_algo="sha256_cbor"))
        until(lambda: list(own_node.cached_tokens("b", prompt(100))) == [("127.0.0.1:8000", 0)])
        memory.close()
        until(lambda: not own_node.cached_tokens("b", prompt(100)))
