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
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np

from .clock import RANKS, SCHEDULER, Counters, clock, contexts, counters, now
from .engine import Engine
from .shapes import SHAPES, STEP_TOKENS, ModelShape
from .store import GET_BYTES_PER_SECOND, PUT_BYTES_PER_SECOND, Store, use_store
from .tags import copying_tags

PROMPT_TOKENS = 128_000
PROMPTS = [f"stored {index}" for index in range(8)]
DECODES = 256
DECODE_STEPS = 288
BUS_BYTES_PER_SECOND = 50e9
"""The speed in `cuda_runtime.c`."""
LOOKUPS = 15
TURN_TOKENS = 500
"""What the next turn adds to a long prompt."""
OTHER_PROMPT_TOKENS = 30_000
"""Length of a prompt that is computed in the same steps as the start of a long one."""
RANDOM_STEPS_MAX = 1_000
"""Limit of the steps of random lengths for a long prompt, which needs about 60."""
SESSION_TURNS = 20
SESSION_FIRST_TOKENS = 20_000
SESSION_TURN_TOKENS = 2_000
CLIENT_COPIES = {"get_bytes_per_second": GET_BYTES_PER_SECOND, "put_bytes_per_second": PUT_BYTES_PER_SECOND}

Figures = Iterator[tuple[str, float]]


class Scenarios:
    """The scenarios for one model. `fill` stores the prompts that later scenarios load."""

    def __init__(self, shape: ModelShape, folder: Path, node_addr: str, node_pid: int) -> None:
        self._shape = shape
        self._folder = folder
        self._store = Store()
        self._node_addr = node_addr
        self._node_pid = node_pid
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
        yield "pages of all ranks for an entry", RANKS * (PROMPT_TOKENS // self._shape.block_tokens) / entries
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

    def next_turn(self, *, has_drafter: bool = False) -> Figures:
        """One engine computes a prompt beside other requests, and another engine serves its next turn. Both verify pages."""
        store = Store()
        with self._engine(store, has_tags=True, has_drafter=has_drafter) as first:
            # These decode during the long prompt, and end at different times.
            first.answer(*[first.add(f"beside {index}", 17, new_tokens=3 + 8 * index) for index in range(13)])
            first.add("first turn", PROMPT_TOKENS, session="long")
            first.add("other prompt", OTHER_PROMPT_TOKENS)
            step_ends = _answer_in_random_steps(first, "first turn", seed=1 if has_drafter else 0)
            yield "steps of the prompt", len(step_ends)
            yield "steps that end inside a block", sum(end % self._shape.block_tokens > 0 for end in step_ends)
        with self._engine(store, has_tags=True, has_drafter=has_drafter) as second:
            second.answer(second.add("next turn", PROMPT_TOKENS + TURN_TOKENS, session="long"))
            loaded_tokens = PROMPT_TOKENS + TURN_TOKENS - second.computed_tokens["next turn"]
            held_bytes = max(1, self._shape.held_bytes(loaded_tokens))
            yield "loaded %", 100 * loaded_tokens / PROMPT_TOKENS
            yield "fetched / held bytes", counters[0].loaded_bytes / held_bytes
            yield "verified / held bytes", min(tags.first_read_bytes["next turn"] for tags in second.tags.values()) / held_bytes
        yield "wrong pages", sum(tags.wrong_pages for tags in [*first.tags.values(), *second.tags.values()])

    def session(self) -> Figures:
        """The turns of an agent, before each of which the engine has lost its own cache."""
        store = Store()
        with self._engine(store) as engine:
            store.sizes.clear()
            reusable_tokens = 0
            loaded_tokens = 0
            for turn in range(SESSION_TURNS):
                tokens = SESSION_FIRST_TOKENS + turn * SESSION_TURN_TOKENS
                name = engine.add(f"turn {turn}", tokens, session="agent")
                engine.answer(name)
                engine.abort_all()
                assert engine.scheduler.reset_prefix_cache()
                if turn > 0:
                    reusable_tokens += tokens - SESSION_TURN_TOKENS
                loaded_tokens += tokens - engine.computed_tokens[name]
            yield "loaded %", 100 * loaded_tokens / reusable_tokens
            yield "fetched GB by a rank", counters[0].loaded_bytes / 1e9
        yield "stored GB", sum(store.sizes.values()) / 1e9

    def group(self) -> Figures:
        """Eight requests with the same stored prompt arrive at once, as with `n=8`."""
        store = Store()
        with self._engine(store) as engine:
            engine.answer(engine.add("first", PROMPT_TOKENS, session="group"))
        with self._engine(store) as engine:
            names = [engine.add(f"member {index}", PROMPT_TOKENS, session="group") for index in range(8)]
            engine.answer(*names)
            yield "loaded %", _loaded_percent(engine, names)
            yield "fetched / bytes of one prompt", counters[0].loaded_bytes / self._shape.held_bytes(PROMPT_TOKENS)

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

    def stall(self) -> Figures:
        """The store finds all prompts, but delivers no block."""
        with self._engine(self._stored(get_bytes_per_second=0), "kv_consumer") as engine:
            began = now()
            for name in PROMPTS:
                engine.add(name, PROMPT_TOKENS)
            engine.run_until(lambda: len(engine.load_ended_at) == len(PROMPTS))
            yield "last load ends after s", now() - began

    def abort(self) -> Figures:
        """All prompts are aborted during their loads, and then one arrives again."""
        with self._engine(self._stored(**CLIENT_COPIES)) as engine:
            for name in PROMPTS:
                engine.add(name, PROMPT_TOKENS)
            engine.run_until(lambda: counters[0].loaded_bytes)
            began = now()
            engine.abort_all()
            pool = engine.scheduler.kv_cache_manager.block_pool
            yield "pages are free after s", now() - began
            # Page 0 is never free.
            yield "leaked pages", pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()
            assert engine.scheduler.reset_prefix_cache()
            engine.answer(engine.add(PROMPTS[-1], PROMPT_TOKENS))
            yield "loaded afterwards %", _loaded_percent(engine, PROMPTS[-1:])

    def node(self) -> Figures:
        """One engine saves a prompt on a real node, and another engine looks it up and loads it."""
        with self._engine(Store(self._node_addr)) as engine:
            engine.answer(engine.add(PROMPTS[0], PROMPT_TOKENS))
        with self._engine(Store(self._node_addr), "kv_consumer") as engine:
            lookup_seconds = [_look_up(engine, self._node_pid) for _ in range(LOOKUPS)]
            thread_ms, process_ms, node_ms = 1e3 * np.median(lookup_seconds, axis=0)
            yield "CPU of a lookup in the engine ms", process_ms
            yield "of that in the scheduler's thread ms", thread_ms
            yield "CPU of a lookup in the node ms", node_ms
            engine.answer(engine.add(PROMPTS[0], PROMPT_TOKENS))
            yield "loaded %", _loaded_percent(engine, PROMPTS[:1])

    def contexts(self) -> Figures:
        """The contexts that the engines of all earlier scenarios have created."""
        yield "on other GPUs", len(self._foreign_contexts)

    def _stored(self, **speeds: float) -> Store:
        """Returns a copy of the store with the prompts of `fill`, at other speeds."""
        return replace(self._store, sizes=dict(self._store.sizes), **speeds)

    @contextmanager
    def _engine(
        self, store: Store, role: str = "kv_both", *, has_tags: bool = False, has_drafter: bool = False
    ) -> Iterator[Engine]:
        """Runs an engine that has computed a prompt, from which the connector knows its speed."""
        gc.collect()
        use_store(store)
        engine = Engine(self._shape.configure(self._folder, role), has_tags=has_tags, has_drafter=has_drafter)
        with copying_tags(engine.tags) if has_tags else nullcontext():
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


def _answer_in_random_steps(engine: Engine, name: str, seed: int) -> list[int]:
    """Computes a prompt in steps of random lengths. Returns the number of its computed tokens after each."""
    random = np.random.default_rng(seed)
    step_ends = []
    while name not in engine.first_token_at:
        assert len(step_ends) < RANDOM_STEPS_MAX, f"{name} has only {step_ends[-1]} computed tokens"
        # Most steps are long. The others are about as long as a page, or as a window or a segment.
        tokens_max = random.choice([16, 512, STEP_TOKENS, STEP_TOKENS])
        engine.scheduler.scheduler_config.long_prefill_token_threshold = int(random.integers(1, tokens_max, endpoint=True))
        engine.step()
        step_ends.append(engine.computed_tokens[name])
    return sorted(set(step_ends) - {0})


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


def _look_up(engine: Engine, node_pid: int) -> np.ndarray:
    """Returns the real CPU seconds of a prompt's lookup: in this thread, in this process, and in the node."""
    request = engine.request(PROMPTS[0], PROMPT_TOKENS)
    connector = engine.scheduler.connector
    # This is the result of `clock_getcpuclockid`, which Python lacks.
    node_clock = (~node_pid << 3) | 2
    clocks = time.CLOCK_THREAD_CPUTIME_ID, time.CLOCK_PROCESS_CPUTIME_ID, node_clock
    connector.on_new_request(request)
    began = np.array([time.clock_gettime(each) for each in clocks])
    tokens, _ = connector.get_num_new_matched_tokens(request, 0)
    seconds = np.array([time.clock_gettime(each) for each in clocks]) - began
    assert tokens is not None, "the lookup has no result"
    connector.request_finished_all_groups(request, ([],))
    return seconds


def main(folder: str, model: str, timing: str, node_addr: str, node_pid: str, *selected: str) -> None:
    """Runs the selected scenarios, or all, and writes their figures to `figures.json` in the folder."""
    scenarios = Scenarios(SHAPES[model], Path(folder), node_addr, int(node_pid))
    # These are generators, so a scenario runs only when its figures are read.
    runs = {
        "fill": scenarios.fill(),
        "burst": scenarios.burst(),
        "burst with copies": scenarios.burst(**CLIENT_COPIES),
        "busy burst": scenarios.burst(is_busy=True),
        "busy burst with copies": scenarios.burst(is_busy=True, **CLIENT_COPIES),
        "decode": scenarios.decode(),
        "next turn": scenarios.next_turn(),
        "next turn with a drafter": scenarios.next_turn(has_drafter=True),
        "session": scenarios.session(),
        "group": scenarios.group(),
        "urgent": scenarios.urgent(),
        "stall": scenarios.stall(),
        "abort": scenarios.abort(),
        "node": scenarios.node(),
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
