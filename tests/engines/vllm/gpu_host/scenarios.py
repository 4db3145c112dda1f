"""The scenarios of the model. This program needs the preloaded CUDA runtime, so `run_scenarios` starts it.

Each scenario runs a new engine and yields figures, whose names include their units.
"""

import ctypes
import gc
import json
import logging
import os
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np

from .clock import RANKS, SCHEDULER, Counters, clock, contexts, counters, now
from .engine import DECODE_SECONDS, Engine
from .shapes import SHAPES, ModelShape
from .store import (
    CLAIM_SECONDS,
    GET_BYTES_PER_SECOND,
    LOOKUP_CALL_SECONDS,
    LOOKUP_SECONDS_PER_BLOCK,
    PUT_BYTES_PER_SECOND,
    Store,
    use_store,
)

PROMPT_TOKENS = 128_000
PROMPTS = [f"stored {index}" for index in range(8)]
HIT_TOKENS = 64_000
TURN_TOKENS = 1_024
"""The new tokens of a turn after `HIT_TOKENS` stored ones."""
DECODES = 256
DECODE_STEPS = 288
BUS_BYTES_PER_SECOND = 50e9
"""The speed in `cuda_runtime.c`."""
DRIVE_BYTES_PER_SECOND = 5.5e9
"""The assumed speed at which each rank reads from NVMe, on a host with one drive for each GPU."""
CLIENT_COPIES = {"get_bytes_per_second": GET_BYTES_PER_SECOND, "put_bytes_per_second": PUT_BYTES_PER_SECOND}

Figures = Iterator[tuple[str, float]]


class Scenarios:
    """The scenarios for one model. `fill` stores the prompts that later scenarios load."""

    def __init__(self, shape: ModelShape, folder: Path) -> None:
        self._shape = shape
        self._folder = folder
        self._store = Store()
        self._engine_ids = count()
        self._foreign_contexts: set[tuple[int, int]] = set()

    def fill(self) -> Figures:
        """An engine computes and saves the prompts."""
        with self._engine(self._store) as engine:
            self._store.sizes.clear()
            for name in PROMPTS:
                engine.answer(engine.add(name, PROMPT_TOKENS))
            yield from _connector_times(engine)
        entries = len(self._store.sizes) / len(PROMPTS)
        stored_bytes = sum(self._store.sizes.values()) / len(PROMPTS)
        yield "entries for a prompt", entries
        # The snapshot at the end of a prompt has one further entry for each shard.
        yield "tokens of a shard for an entry", PROMPT_TOKENS / (entries / self._shape.shards - 1)
        yield "stored GB for a prompt", stored_bytes / 1e9
        yield "stored / distinct bytes", stored_bytes / self._shape.distinct_bytes(PROMPT_TOKENS)

    def burst(self, *, is_busy: bool = False, **speeds: float) -> Figures:
        """All stored prompts arrive at once. A busy engine also decodes, and computes a prompt that arrives after them."""
        with self._engine(self._stored(**speeds)) as engine:
            if is_busy:
                _start_decodes(engine)
            began = now()
            for name in PROMPTS:
                engine.add(name, PROMPT_TOKENS)
            if is_busy:
                engine.add("cold", PROMPT_TOKENS)
            engine.answer(*PROMPTS)
            yield "loaded %", _loaded_percent(engine, PROMPTS)
            yield "last load ends after s", max(engine.load_ended_at.values()) - began
            yield "earliest first token s", min(engine.first_token_at[name] for name in PROMPTS) - began
            yield "latest first token s", max(engine.first_token_at[name] for name in PROMPTS) - began
            speed = min(_load_bytes_per_second(gpu) for gpu in counters)
            yield "share of the bus %", 100 * speed / BUS_BYTES_PER_SECOND
            yield "launches in the compute stream", max(gpu.compute_launches for gpu in counters)
            yield "allocations of pinned memory", max(gpu.pinned_allocations for gpu in counters)
            yield from _connector_times(engine)

    def decode(self) -> Figures:
        """Requests decode, in an engine that only loads and in one that also saves."""
        step_seconds = {}
        for role in "kv_consumer", "kv_both":
            store = Store(**CLIENT_COPIES)
            with self._engine(store, role) as engine:
                _start_decodes(engine)
                began = now()
                stored_bytes = sum(store.sizes.values())
                for _ in range(DECODE_STEPS):
                    engine.step()
                step_seconds[role] = (now() - began) / DECODE_STEPS
                connector_times = list(_connector_times(engine))

        # The store and the connector's times are those of the last engine, which saves.
        distinct_bytes = self._shape.distinct_bytes(DECODES * DECODE_STEPS)
        yield "step without saves ms", 1e3 * step_seconds["kv_consumer"]
        yield "step with saves ms", 1e3 * step_seconds["kv_both"]
        yield "slower with saves %", 100 * (step_seconds["kv_both"] / step_seconds["kv_consumer"] - 1)
        yield "saved / distinct bytes", (sum(store.sizes.values()) - stored_bytes) / distinct_bytes
        yield "launches in the compute stream for a step", max(gpu.compute_launches for gpu in counters) / DECODE_STEPS
        yield from connector_times

    def urgent(self) -> Figures:
        """An urgent prompt arrives while three others load in the background."""
        with self._engine(self._stored(**CLIENT_COPIES)) as engine:
            background = [engine.add(name, PROMPT_TOKENS, priority=1) for name in PROMPTS[:3]]
            engine.run_until(lambda: counters[0].loaded_bytes)
            began = now()
            urgent = engine.add(PROMPTS[3], PROMPT_TOKENS, priority=-1)
            engine.answer(urgent)
            yield "loaded %", _loaded_percent(engine, [urgent])
            yield "first token s", engine.first_token_at[urgent] - began
            earlier_loads = [name for name in background if engine.load_ended_at.get(name, np.inf) < engine.load_ended_at[urgent]]
            yield "background loads that end earlier", len(earlier_loads)

    def hit(self, **speeds: float) -> Figures:
        """Turns with a stored prefix arrive at an engine that decodes. Lookups and claims take their measured time."""
        store = Store(
            lookup_call_seconds=LOOKUP_CALL_SECONDS,
            lookup_seconds_per_block=LOOKUP_SECONDS_PER_BLOCK,
            claim_seconds=CLAIM_SECONDS,
            **speeds,
        )
        first_token_ms = {}
        # The first engine has the prefix in its own cache, and the second one loads it.
        for source in "own cache", "Hearth":
            with self._engine(store) as engine:
                if source == "own cache":
                    engine.answer(engine.add("prefix", HIT_TOKENS, prompt_name="session"))
                engine.answer(*[engine.add(f"decode {index}", 17, new_tokens=100_000) for index in range(8)])
                _begin_measurement(engine)
                # The second engine must not find the new tokens of the first one.
                stored_before = dict(store.sizes)
                began = now()
                steps_before = engine.step_count
                engine.add("turn", HIT_TOKENS + TURN_TOKENS, prompt_name="session")
                if source == "Hearth":
                    engine.run_until(lambda engine=engine: "turn" in engine.load_ended_at)
                    step_seconds = (now() - began) / (engine.step_count - steps_before)
                engine.answer("turn")
                first_token_ms[source] = 1e3 * (engine.first_token_at["turn"] - began)
                loaded_bytes = counters[0].loaded_bytes
            store.sizes = stored_before

        bytes_ms = 1e3 * loaded_bytes / BUS_BYTES_PER_SECOND
        yield "first token from the own cache ms", first_token_ms["own cache"]
        yield "time of the bytes ms", bytes_ms
        yield "first token from Hearth ms", first_token_ms["Hearth"]
        yield "slower decoding during the load %", 100 * (step_seconds / DECODE_SECONDS - 1)
        yield "further steps", (first_token_ms["Hearth"] - first_token_ms["own cache"] - bytes_ms) / (1e3 * DECODE_SECONDS)

    def stall(self) -> Figures:
        """The store finds all prompts, but delivers no block."""
        with self._engine(self._stored(get_bytes_per_second=0), "kv_consumer") as engine:
            began = now()
            for name in PROMPTS:
                engine.add(name, PROMPT_TOKENS)
            engine.run_until(lambda: len(engine.load_ended_at) == len(PROMPTS))
            yield "last load ends after s", now() - began

    def contexts(self) -> Figures:
        """The contexts that the engines of all earlier scenarios have created."""
        yield "on other GPUs", len(self._foreign_contexts)

    def _stored(self, **speeds: float) -> Store:
        """Returns a copy of the store with the prompts of `fill`, at other speeds."""
        return replace(self._store, sizes=dict(self._store.sizes), **speeds)

    @contextmanager
    def _engine(self, store: Store, role: str = "kv_both") -> Iterator[Engine]:
        """Runs an engine that has computed a prompt, from which the connector knows its speed."""
        gc.collect()
        use_store(store)
        engine = Engine(self._shape.configure(self._folder, role))
        engine.answer(engine.add(f"first prompt {next(self._engine_ids)}", 20_000))
        _begin_measurement(engine)
        yield engine
        self._record_foreign_contexts()
        engine.close()

    def _record_foreign_contexts(self) -> None:
        """Records each context that a process has created on another GPU than its own."""
        for process in range(RANKS + 1):
            for gpu in range(RANKS):
                if process != gpu and contexts[process][gpu]:
                    self._foreign_contexts.add((process, gpu))


def _begin_measurement(engine: Engine) -> None:
    for _ in range(16):
        engine.step()
    ctypes.memset(counters, 0, ctypes.sizeof(counters))
    engine.connector_seconds.clear()


def _start_decodes(engine: Engine) -> None:
    """Starts requests whose lengths are spread evenly, so that an equal number completes a segment in each step."""
    engine.answer(*[engine.add(f"decode {index}", 17 + 7 * index, new_tokens=100_000) for index in range(DECODES)])
    _begin_measurement(engine)


def _load_bytes_per_second(gpu: Counters) -> float:
    if not gpu.loaded_bytes:
        return 0
    return gpu.loaded_bytes / (gpu.last_load_at - gpu.first_load_at)


def _loaded_percent(engine: Engine, names: list[str]) -> float:
    return 100 - 100 * sum(engine.computed_tokens[name] for name in names) / (len(names) * PROMPT_TOKENS)


def _connector_times(engine: Engine) -> Figures:
    """Yields the time that the connector takes of the engine's threads in a step. The slowest rank counts."""
    milliseconds = 1e3 * np.array(list(engine.connector_seconds.values()))
    part_times = {"worker": milliseconds[:, :RANKS].max(axis=1), "scheduler": milliseconds[:, SCHEDULER]}
    for part, times in part_times.items():
        yield f"{part} in a step, p99 ms", np.percentile(times, 99)
        yield f"{part} in a step, most ms", times.max()


def main(folder: str, model: str, timing: str, *selected: str) -> None:
    """Runs the selected scenarios, or all, and writes their figures to `figures.json` in the folder."""
    scenarios = Scenarios(SHAPES[model], Path(folder))
    # These are generators, so a scenario runs only when its figures are read.
    runs = {
        "fill": scenarios.fill(),
        "burst": scenarios.burst(),
        "burst with copies": scenarios.burst(**CLIENT_COPIES),
        "busy burst": scenarios.burst(is_busy=True),
        "busy burst with copies": scenarios.burst(is_busy=True, **CLIENT_COPIES),
        "decode": scenarios.decode(),
        "urgent": scenarios.urgent(),
        "hit": scenarios.hit(),
        "hit from NVMe": scenarios.hit(get_bytes_per_second=DRIVE_BYTES_PER_SECOND),
        "stall": scenarios.stall(),
        "contexts": scenarios.contexts(),
    }
    logging.disable(logging.WARNING)
    # A collection would scan the objects of all nine processes, and count as the time of one.
    gc.disable()
    gc.freeze()
    clock.install(measures_cpu=timing == "measured")
    figures = {}
    for name in selected or runs:
        began = time.perf_counter()
        figures[name] = {figure: float(value) for figure, value in runs[name]}
        print(f"{model}, {name}, after {time.perf_counter() - began:.0f} s: {figures[name]}", file=sys.stderr)
    Path(folder, "figures.json").write_text(json.dumps(figures))


if __name__ == "__main__":
    # The interpreter cannot end normally, because the remaining threads wait for virtual time.
    try:
        main(*sys.argv[1:])
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
