"""Neither NaN nor a caller's name for an image gives a wrong answer to another engine or tenant (INV-SAME).

The right answer is that to the same request with a new salt. The last test ends one of the shared servers.
"""

import json
import os
import random
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from PIL import Image
from served_model import write_model
from server import START_SECONDS_MAX, Server
from test_control_calls import EXTENSION_FLAG, VARIABLES, flags_of
from test_serve import MODEL, text

from hearth_testkit import Node, free_port, running_cluster, until
from hearth_testkit.faulty_worker import AFTER_DRAFTS

STEP_TOKENS = 512
HAS_DRAFTS = find_spec("vllm.v1.worker.gpu_model_runner") is not None
"""Whether this release can draft on a CPU, which only the first model runner does."""
DRAFTS = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 2}
SERVERS = {
    "default": ([], {}),
    "drafting": (["--speculative-config", json.dumps(DRAFTS)] if HAS_DRAFTS else [], {}),
    "raising": ([], {"VLLM_RAISE_ON_LOGIT_NANS": "1"}),
}
"""The further flags and variables of each server."""


class Fleet(NamedTuple):
    """A node, and one server for each of `SERVERS`."""

    node: Node
    default: Server
    drafting: Server
    raising: Server

    def wait_for_saves(self, server: Server) -> None:
        """Waits until a further prompt is stored. The server gets no later request, so it has to release its saves by itself."""
        tokens = prompt()
        server.complete(tokens, max_tokens=1)
        until(lambda: self.node.stored_tokens(MODEL, tokens) == 3 * STEP_TOKENS)


@pytest.fixture(scope="module", params=["connector", "tier"])
def fleet(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder = tmp_path_factory.mktemp(request.param)
    write_model(folder / "model")
    options = ["--served-model-name", MODEL, "--max-num-batched-tokens", str(STEP_TOKENS), "--num-gpu-blocks-override", "512"]
    options += ["--worker-cls", "hearth_testkit.faulty_worker.FaultyWorker", "--distributed-executor-backend", "uni"]
    options += ["--trust-request-mm-kwargs", EXTENSION_FLAG]
    with running_cluster(1, Path(os.environ["HEARTHD"]), folder, host_capacity="1GiB", nvme_capacity="0") as nodes:
        servers = []
        for name, (own_options, own_variables) in SERVERS.items():
            variables = VARIABLES | {"NAN_FILE": str(folder / f"{name}.nan"), "VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
            flags, log = flags_of(request.param, nodes), folder / f"{name}.log"
            servers.append(Server(folder / "model", log, flags, *options, *own_options, **variables, **own_variables))
        try:
            for server in servers:
                server.wait()
            yield Fleet(nodes[0], *servers)
        finally:
            for server in servers:
                server.end()


def prompt() -> list[int]:
    return random.choices(range(3, 250), k=3 * STEP_TOKENS + 10)


def new_name() -> str:
    return os.urandom(8).hex()


def two_images(server: Server, asked: str) -> list[tuple[Image.Image, str]]:
    """Returns two images that get different answers, with these answers."""
    images = {}
    for _ in range(10):
        image = Image.new("RGB", (64, 64), tuple(random.randbytes(3)))
        images[server.chat(asked, image, cache_salt=new_name())[0]] = image
        if len(images) == 2:
            return [(image, answer) for answer, image in images.items()]
    raise AssertionError("the answer does not depend on the image")


def miscompute_second_step(server: Server, tokens: list[int]) -> list[int]:
    server.log.with_suffix(".nan").write_text("1")
    return server.complete(tokens).tokens


@pytest.mark.parametrize(
    "options", [{}, {"media_io_kwargs": {"image": {"rgba_background_color": [0, 0, 0]}}}], ids=["plain name", "hashed name"]
)
def test_an_image_is_shared_by_its_content_and_never_by_its_name(fleet: Fleet, options: dict):
    asked, name = text(), new_name()
    (cat, about_cat), (dog, about_dog) = two_images(fleet.default, asked)
    fleet.default.chat(asked, cat, uuid=name, **options)
    assert fleet.default.chat(asked, dog, uuid=name, **options)[0] == about_cat, "vLLM itself believes the name"
    fleet.wait_for_saves(fleet.default)
    answer, cached = fleet.drafting.chat(asked, dog, uuid=name, **options)
    assert answer == about_dog
    assert 0.4 < cached < 0.5, "the text before the image is loaded"
    until(lambda: fleet.node.models()[MODEL]["tokens"]["not_allowed"] > 0)

    fleet.default.chat(asked, cat, **options)
    fleet.wait_for_saves(fleet.default)
    answer, cached = fleet.raising.chat(asked, cat, **options)
    assert answer == about_cat and cached > 0.9


def is_ready(url: str) -> bool:
    with suppress(httpx.TransportError):
        return httpx.get(f"{url}/ready").is_success
    return False


def test_tenants_of_the_gateway_have_their_own_names_for_images(fleet: Fleet, tmp_path: Path):
    asked, server = text(), fleet.default
    (cat, about_cat), (dog, about_dog) = two_images(server, asked)
    server.chat(asked, cat, uuid="image-1", cache_salt="one")
    assert server.chat(asked, dog, uuid="image-1", cache_salt="two")[0] == about_cat, "a salt does not separate names"

    settings = ""
    for tenant in ("one", "two"):
        (tmp_path / tenant).write_text(tenant)
        settings += f"[tenants.{tenant}]\nkeys = '{tmp_path / tenant}'\n"
    (tmp_path / "gateway.toml").write_text(settings)
    listen = f"127.0.0.1:{free_port()}"
    command = [Path(os.environ["HEARTHD"]).with_name("hearth-gateway"), "--listen", listen, "--engine", f"only={server.url}"]
    gateway = copy(server)
    gateway.url = f"http://{listen}"
    with subprocess.Popen([*command, "--config", tmp_path / "gateway.toml"]) as process:
        try:
            until(lambda: is_ready(gateway.url), START_SECONDS_MAX)
            assert gateway.chat(asked, cat, uuid="image-1", key="one", model=MODEL)[0] == about_cat
            assert gateway.chat(asked, dog, uuid="image-1", key="two", model=MODEL)[0] == about_dog
        finally:
            process.kill()


def check_only_first_step_is_loaded(server: Server, tokens: list[int]) -> None:
    answer = server.complete(tokens)
    assert answer.tokens == server.complete(tokens, cache_salt=new_name()).tokens
    assert answer.cached_tokens <= STEP_TOKENS


def test_blocks_with_nan_stay_in_an_engine_with_default_settings(fleet: Fleet):
    system = prompt()
    question = system + prompt()
    assert miscompute_second_step(fleet.default, system) != fleet.default.complete(system, cache_salt=new_name()).tokens
    assert fleet.default.complete(question).cached_tokens == 3 * STEP_TOKENS, "the engine reuses the wrong blocks"
    fleet.wait_for_saves(fleet.default)
    check_only_first_step_is_loaded(fleet.raising, question)
    until(lambda: "has computed NaN" in str(fleet.node.findings()))

    fleet.default.post("pause?mode=wait")
    fleet.default.post("resume")
    assert fleet.default.complete(question).tokens == fleet.raising.complete(question).tokens
    until(lambda: "has computed NaN" not in str(fleet.node.findings()))


@pytest.mark.skipif(not HAS_DRAFTS, reason="test_nan_counts.py covers the second model runner")
def test_a_prefill_with_nan_that_is_last_in_a_drafting_batch_is_not_stored(fleet: Fleet):
    server, tokens = fleet.drafting, prompt()[:400]
    demand = server.log.with_suffix(".nan")
    generated = server.counter("generation_tokens_total")
    with ThreadPoolExecutor(1) as pool:
        # This prompt has every token, so the engine finds drafts in each step.
        running = pool.submit(server.complete, list(range(3, 250)) * 2, max_tokens=500, allowed_token_ids=list(range(3, 250)))
        until(lambda: server.counter("generation_tokens_total") > generated)
        demand.write_text(AFTER_DRAFTS)
        # The request has a single step, so no later one reveals its NaN.
        server.complete(tokens, max_tokens=1)
        running.result()
    assert not demand.exists(), "the prefill was not in a batch with drafts"
    fleet.wait_for_saves(server)
    answer = fleet.default.complete(tokens)
    assert (answer.cached_tokens, answer.tokens) == (0, fleet.default.complete(tokens, cache_salt=new_name()).tokens)


def test_an_engine_that_ends_at_nan_leaves_no_wrong_block(fleet: Fleet):
    tokens = prompt()
    with pytest.raises((AssertionError, httpx.TransportError)):
        miscompute_second_step(fleet.raising, tokens)
    fleet.raising.end()
    assert "NaNs" in fleet.raising.log.read_text()
    check_only_first_step_is_loaded(fleet.default, tokens)
