"""The TTFT of a hit on a real, idle vLLM with a small Llama on the CPU. `make bench-first-token`.

One engine for each source serves the same prompts, and their requests are interleaved. Before each request, an engine clears
its prefix cache, unless that cache is its source. Each argument is a directory with another version of the package `hearth`,
which gets an engine too.
"""

import json
import os
import random
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from conftest import Engine, print_engine_flags

from hearth_testkit import running_cluster

STORED_TOKENS = 4_096
NEW_TOKENS = 64, 512
"""The second prompt has whole new segments, which it claims."""
ROUNDS = 15
OWN_CACHE = "the engine's own cache"
OFFLOADING = {
    "kv_connector": "OffloadingConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {
        "cpu_bytes_to_use": 1 << 28,
        "spec_name": "CpuTieringSpec",
        "spec_module_path": "hearth_agents.connectors.offloading_shim",
    },
}
SETTLING_SECONDS = 0.3
"""The pause after each request, in which its saves complete."""


def prompt(tokens: int) -> list[int]:
    """Returns new random tokens."""
    return random.choices(range(3, 4_096), k=tokens)


def first_token_seconds(engine: Engine, tokens: list[int]) -> float:
    """Serves a prompt with one new token, and returns the duration."""
    began = time.monotonic()
    engine.ask_batch([tokens], new_tokens=1)
    engine.answer()
    seconds = time.monotonic() - began
    time.sleep(SETTLING_SECONDS)
    return seconds


def measure(engines: dict[str, Engine]) -> None:
    """Prints the table of the medians."""
    stored = {name: prompt(STORED_TOKENS) for name in engines}
    computed = {name: first_token_seconds(engine, stored[name] + prompt(NEW_TOKENS[0])) for name, engine in engines.items()}
    seconds: dict[str, dict[int, list[float]]] = {name: {tokens: [] for tokens in NEW_TOKENS} for name in engines}
    for tokens in NEW_TOKENS * ROUNDS:
        for name, engine in engines.items():
            if name != OWN_CACHE:
                engine.clear_cache()
            seconds[name][tokens].append(first_token_seconds(engine, stored[name] + prompt(tokens)))

    print("| the prompt is in |", *(f"with {tokens} new tokens |" for tokens in NEW_TOKENS))
    print("|---|" + "--:|" * len(NEW_TOKENS))
    for name, columns in seconds.items():
        print(f"| {name} |", *(f"{1_000 * median(column):.0f} ms |" for column in columns.values()))
    print(f"\nComputing the first of these prompts took {1_000 * median(computed.values()):.0f} ms.")


def main(packages: list[str]) -> None:
    """Starts three nodes and the engines, and measures them."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        os.environ["HEARTH_SOCKET_DIR"] = str(folder)
        cluster = stack.enter_context(running_cluster(3, Path(os.environ["HEARTHD"]), folder, host_capacity="1GiB"))
        hearth = json.loads(print_engine_flags(cluster, "-o", "json"))
        sources: dict[str, dict[str, Any]] = {OWN_CACHE: {}, "vLLM's offloading": {"kv_transfer_config": OFFLOADING}}
        sources["Hearth"] = hearth
        for package in packages:
            sources[package] = hearth | {"variables": {"PYTHONPATH": f"{package}:{os.environ['PYTHONPATH']}"}}

        engines = {}
        for index, (name, flags) in enumerate(sources.items()):
            engines[name] = Engine(folder, "small-llama", folder / f"{index}.log", flags, {"max_model_len": 8_192})
            stack.callback(engines[name].kill)
        for engine in engines.values():
            engine.wait()
        measure(engines)
        # A killed engine would leave the file of its offloaded blocks.
        for engine in engines.values():
            engine.end()


if __name__ == "__main__":
    main(sys.argv[1:])
