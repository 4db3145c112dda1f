"""Tests of `vllm serve` over HTTP, with the flags that `hearth engine-config` prints."""

import random
from collections.abc import Callable, Iterator

import pytest
from conftest import print_engine_flags
from PIL import Image
from served_model import write_adapter, write_model
from server import Server

from hearth_testkit import Node, until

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
