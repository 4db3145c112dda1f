"""Tests of `vllm serve` over HTTP, with the flags that `hearth engine-config` prints."""

import json
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from conftest import print_engine_flags
from deployment import run_hearth
from PIL import Image
from served_model import write_adapter, write_model
from server import Server

from hearth_testkit import Node, start_node, until

MODEL = "served"
ADAPTERS = ("first", "second")
TEXT_BYTES = 1_030
STORED_TOKENS = 1_024
HASHES = {"sha256_cbor": {}, "xxhash": {"PYTHONHASHSEED": "7"}}


def text() -> str:
    return "".join(random.choices("abcdefgh ", k=TEXT_BYTES))


@pytest.fixture(scope="module")
def serve(cluster: list[Node], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Server]]:
    """Returns a function that starts a server with prefix hashes of the given kind, or without Hearth."""
    folder, servers = tmp_path_factory.mktemp("served"), list[Server]()
    write_model(folder / "model")
    for seed, name in enumerate(ADAPTERS):
        write_adapter(folder / name, seed)

    def start(hashes: str = "sha256_cbor", *, with_hearth: bool = True) -> Server:
        flags = print_engine_flags(cluster) if with_hearth else ""
        options = ["--served-model-name", MODEL, "--prefix-caching-hash-algo", hashes]
        options += ["--enable-lora", "--max-lora-rank", "8", "--max-loras", "2", "--lora-modules"]
        options += [f"{name}={folder / name}" for name in ADAPTERS]
        log = folder / f"server-{len(servers)}.log"
        servers.append(Server(folder / "model", log, flags.replace("\\\n", " "), *options, **HASHES[hashes]))
        return servers[-1]

    yield start
    for server in servers:
        server.kill()


def check_router(node: Node, tokens: list[int], hashes: str) -> None:
    """Checks that the router finds a prompt under the keys that the engine has used, if it can compute those hashes."""
    if hashes != "sha256_cbor":
        (layout,) = node.lookup(MODEL, tokens)["layouts"]
        assert hashes in layout["problem"]
        return
    chains = [{}, {"cache_salt": "tenant"}, *({"lora": name} for name in ADAPTERS)]
    until(lambda: all(node.stored_tokens(MODEL, tokens, **chain) == STORED_TOKENS for chain in chains))
    assert node.stored_tokens(MODEL, tokens, cache_salt="other") == 0


@pytest.mark.parametrize("hashes", HASHES)
def test_servers_share_prompts_with_adapters_salts_and_images(serve: Callable[..., Server], cluster: list[Node], hashes: str):
    first, second = serve(hashes), serve(hashes)
    for server in (first, second):
        server.wait()
    asked = text()
    image = Image.frombytes("RGB", (64, 64), random.randbytes(3 * 64 * 64))
    other_image = Image.frombytes("RGB", (64, 64), random.randbytes(3 * 64 * 64))
    requests = [
        {},
        {"model": ADAPTERS[0]},
        {"model": ADAPTERS[1]},
        {"cache_salt": "tenant"},
        {"image": image},
    ]
    computed = [first.chat(asked, **request) for request in requests]
    # With an image, only the text before it is the same as in the first request.
    assert [cached > 0.3 for _, cached in computed] == [False, False, False, False, True]
    assert len({answer for answer, _ in computed}) == len({*range(len(requests))} - {3})
    first.wait_until_saved()
    check_router(cluster[0], first.post("tokenize", messages=[{"role": "user", "content": asked}])["tokens"], hashes)
    for request, (answer, _) in zip(requests, computed, strict=True):
        loaded, cached = second.chat(asked, **request)
        assert loaded == answer and cached >= 0.9
    for unknown in ({"cache_salt": "other"}, {"image": other_image}):
        assert second.chat(asked, **unknown)[1] < 0.6
    second.end()
    restarted = serve(hashes)
    restarted.wait()
    for request, (answer, _) in zip(requests, computed, strict=True):
        again, cached = restarted.chat(asked, **request)
        assert again == answer and cached >= 0.9
    restarted.end()
    first.end()


@pytest.mark.parametrize("names", [[], ["first", "second"]], ids=["offline", "aliases"])
def test_a_server_has_the_names_of_its_command(tmp_path: Path, names: list[str]):
    """The server runs with `HF_HUB_OFFLINE=1`, so vLLM replaces the repository id by a directory."""
    repository, commit = tmp_path / "hub/models--org--tiny", 40 * "a"
    (repository / "snapshots").mkdir(parents=True)
    write_model(repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    node = start_node(Path(os.environ["HEARTHD"]), tmp_path / "node", nvme_capacity="0")
    flags = print_engine_flags([node]).replace("\\\n", " ")
    options = ["--served-model-name", *names] if names else []
    variables = {"HF_HUB_CACHE": str(tmp_path / "hub"), "VLLM_SERVER_DEV_MODE": "1"}
    server = Server(Path("org/tiny"), tmp_path / "log", flags, *options, **variables)
    try:
        server.wait()
        name = names[-1] if names else "org/tiny"
        verified = json.loads(run_hearth(node, "verify", server.url, "--model", name, "--reset-cache", "-o", "json"))
        assert verified["loaded_tokens"] == verified["stored_tokens"] > 0
        assert list(node.cached_tokens(name, [1, 2, 3])) == [(server.url.removeprefix("http://"), 0)]
        purged = json.loads(run_hearth(node, "purge", "--model", name, "--wait-for-zeros", "-o", "json"))
        assert purged["purges"][0]["blocks"] > 0
    finally:
        server.kill()
        node.kill()
