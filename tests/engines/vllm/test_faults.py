"""Engines with a small cache answer every request and release every page while the store stalls (INV-HARMLESS, INV-LEAK).

`SOAK_SECONDS` is the duration of the soak test, and `SOAK_KINDS` a regular expression that selects its kinds of attention.
"""

import os
import random
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from conftest import Engine
from test_engine import count_tokens, prompt, stalled, stored_tokens
from test_kinds import KINDS

from hearth_testkit import Node, until

SOAK_SECONDS = float(os.environ.get("SOAK_SECONDS", "60"))
STALL_SECONDS = 4
SMALL = {"max_model_len": 2_048, "enable_prefix_caching": True}
SOAKED: dict[str, dict[str, Any]] = {
    "attention to all tokens": {"model": "small-llama", "num_gpu_blocks_override": 100},
    "sliding windows": {"model": "gemma-3", "num_gpu_blocks_override": 160},
    "gated delta network": KINDS["gated delta network"] | {"block_size": None, "num_gpu_blocks_override": 48},
    "Mamba 2": KINDS["Mamba 2 between layers with attention"] | {"block_size": None, "num_gpu_blocks_override": 40},
}
"""Each cache has space for about three prompts."""


def serve_batch(engine: Engine, prompts: list[list[int]], **options: Any) -> dict[str, Any]:
    engine.ask_batch(prompts, **options)
    return checked(engine.answer())


def checked(answer: dict[str, Any]) -> dict[str, Any]:
    assert (answer["unanswered"], answer["used_pages"]) == (0, 0)
    return answer


def wait_until_saved(engine: Engine, tokens: int) -> None:
    # A prompt of three tokens makes the engine report the progress of its saves.
    until(lambda: count_tokens(engine.serve([3, 4, 5]), "saved") >= tokens)


def test_failed_loads_that_fill_the_cache_are_computed(engine: Callable[..., Engine], cluster: list[Node]):
    """Computing a prompt with a sliding window needs twice the pages of loading it."""
    options = SMALL | SOAKED["sliding windows"]
    prompts = [prompt(seed, 1_000) for seed in range(30, 36)]
    plain = engine(with_hearth=False, **options)
    plain.wait()
    expected = serve_batch(plain, prompts)["tokens"]
    plain.end()
    ours = engine(variables={"IDLE_SECONDS": "5"}, **options)
    writer = engine(**options)
    writer.wait()
    for asked in prompts:
        writer.serve(asked)
    writer.end()
    ours.wait()
    ours.hold(is_held=True)
    ours.ask_batch(prompts)
    until(lambda: ours.is_loading)
    with stalled(cluster):
        ours.hold(is_held=False)
        time.sleep(STALL_SECONDS)
    answer = checked(ours.answer())
    assert answer["tokens"] == expected and count_tokens(answer, "load_failed") > len(prompts[0])
    ours.end()


def test_a_short_stall_and_a_lost_prefix_cost_no_later_hit(engine: Callable[..., Engine], cluster: list[Node]):
    options = {"model": "small-llama", "settings": {"revision": "short stall"}}
    # The second engine stores nothing, so only the first one can supply a prefix.
    first, second = engine(**options), engine(role="kv_consumer", **options)
    system, long = prompt(40, 1_024), prompt(41, 3_100)
    for each in (first, second):
        each.wait()
    expected = first.serve(long)["tokens"]
    wait_until_saved(first, stored_tokens(long))
    second.serve(prompt(42, 500))
    for seed in (43, 44):
        with stalled(cluster):
            second.ask(prompt(seed, 300))
            time.sleep(0.08)
        second.answer()
    answer = second.serve(long)
    assert answer["tokens"] == expected and answer["cached"] > 0.9 * len(long)

    for node in cluster:
        node.kill()
    first.serve(system)
    until(lambda: count_tokens(first.serve([3, 4, 5]), "save_failed") >= len(system))
    for node in cluster:
        node.begin()
    for node in cluster:
        node.wait()
    seeds = iter(range(50, 1_000))

    def is_session_loaded() -> bool:
        session = system + prompt(next(seeds), 200)
        computed = first.serve(session)
        assert computed["cached"] == len(system)
        second.clear_cache()
        answer = second.serve(session)
        assert answer["tokens"] == computed["tokens"]
        return answer["cached"] >= len(system)

    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(is_session_loaded, 120)
    for each in (first, second):
        each.end()


def soak(name: str, ours: Engine) -> str:
    """Serves batches of known and of continued prompts, and aborts some requests. Returns a summary."""
    generator = random.Random(name)
    known = [prompt(generator.random(), generator.randrange(300, 1_000)) for _ in range(16)]
    expected = [serve_batch(ours, [asked], new_tokens=1, salt=os.urandom(8).hex())["tokens"][0][0] for asked in known]
    requests = aborted = compared = 0
    end = time.monotonic() + SOAK_SECONDS
    while time.monotonic() < end:
        chosen = generator.choices(range(len(known)), k=generator.choice([1, 8, 8]))
        prompts = [known[index] + prompt(generator.random(), generator.choice([0, 0, 200])) for index in chosen]
        aborts = {place: generator.randrange(12) for place in range(len(prompts)) if generator.random() < 0.2}
        answer = serve_batch(ours, prompts, aborts=aborts, new_tokens=4)
        for index, asked, tokens in zip(chosen, prompts, answer["tokens"], strict=True):
            # With 16 bits, the composition of a batch changes some answers even without a store.
            if tokens and asked == known[index] and (len(prompts) == 1 or SOAKED[name].get("dtype") != "bfloat16"):
                assert tokens[0] == expected[index], name
                compared += 1
        requests, aborted = requests + len(prompts), aborted + answer["tokens"].count(None)
        time.sleep(generator.random())
    loaded, failed = (answer["counters"][f"vllm:hearth_{kind}_blocks"] for kind in ("loaded", "load_failed"))
    assert loaded > 0 and (failed > 0 or SOAK_SECONDS < 600), name
    return f"{name}: {requests} requests, {aborted} aborted, {compared} compared; {loaded} blocks loaded, {failed} failed"


def test_soak_with_stalls_and_aborts(engine: Callable[..., Engine], cluster: list[Node]):
    # The staging memory has space for only a few segments.
    names = [name for name in SOAKED if re.search(os.environ.get("SOAK_KINDS", ""), name)]
    engines = {name: engine(settings={"staging_bytes": 16 << 20}, **SMALL | SOAKED[name]) for name in names}
    for each in engines.values():
        each.wait()
    generator = random.Random(1)
    with ThreadPoolExecutor(len(engines)) as threads:
        soaks = [threads.submit(soak, name, each) for name, each in engines.items()]
        while not all(each.done() for each in soaks):
            time.sleep(generator.uniform(1, 10))
            with stalled(generator.choice([cluster, cluster[:1]])):
                time.sleep(generator.choice([0.08, 0.5, STALL_SECONDS]))
        for each in soaks:
            print(each.result())
    for each in engines.values():
        each.end()
