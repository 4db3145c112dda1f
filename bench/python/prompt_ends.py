"""The bytes that end-of-prompt snapshots add, on an agent trace with an infinite store. `make bench-ends TRACE=FILE`.

Snapshot positions match the connector's. The trace is in the kv-cache-tester format, with one hash per 64 tokens. Two
snapshots count as one if they have the same position and the same hash before it. A snapshot reaches a drive by the rule of a
node whose memory never needs the space (docs/internals/snapshots.md).
"""

import json
import lzma
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, inf
from types import SimpleNamespace
from typing import Any

from hearth.engine.hints import Hints
from hearth.vllm.connector.geometry import BlockGeometry, LayerGroups, round_down
from hearth.vllm.connector.scheduling.machines.snapshots import SnapshotPositions, count_due_tokens

TRACE_HASH_TOKENS = 64
IDLE_SECONDS = 900
"""The time without a use after which a node writes a transient snapshot."""
KIMI_TOKEN_BYTES = 24 * 576
"""24 layers of latent attention in fp8. *Source*: the model's `config.json`."""
KIMI_STATE_BYTES = 69 * 8 * 1_536 * 576
"""69 layers on 8 ranks. vLLM pads each state to a page of attention."""


@dataclass(frozen=True)
class Model:
    """A model as an engine stores it."""

    name: str
    geometry: BlockGeometry
    state_tokens: int = 0
    """Size of its states, as the number of tokens whose attention has as many bytes."""

    def places(self) -> SnapshotPositions:
        """Returns the connector's choice of snapshots for this model."""
        page_tokens = dict.fromkeys((0, 1), self.geometry.block_tokens)
        states = [1] if self.state_tokens else []
        groups = LayerGroups(in_segments=[0], windows={}, states=states, page_tokens=page_tokens, draft_windows=[])
        # Sizes are in tokens of attention.
        due_tokens = count_due_tokens(self.state_tokens, self.geometry.block_tokens, self.geometry) if states else 0
        return SnapshotPositions(self.geometry, groups, dropped_tokens=0, interval_tokens=0, due_tokens=due_tokens)

    def tail_tokens(self, end: int) -> int:
        """Returns the size of the last pages in the snapshot at `end`."""
        tokens = end - round_down(end - 1, self.geometry.segment_tokens)
        return ceil(tokens / self.geometry.block_tokens) * self.geometry.block_tokens


@dataclass
class StoredEnd:
    """A snapshot in a node."""

    position: int
    last_hash: list[int]
    used_at: float
    is_written: bool
    demoted_at: float = inf

    def is_in(self, hashes: list[int], tokens: int) -> bool:
        """Returns whether a prompt with these hashes and this number of tokens can continue here."""
        return self.position < tokens and hashes[: self.position // TRACE_HASH_TOKENS][-1:] == self.last_hash

    def advance(self, now: float, idle_seconds: float) -> None:
        """Writes the snapshot if it has lasted until `now`."""
        due_at = self.used_at + idle_seconds
        if due_at <= now and due_at < self.demoted_at:
            self.is_written = True


MODELS = [
    Model("full attention, pages of 16", BlockGeometry(16, 16, 16, 256)),
    Model("full attention, pages of 128", BlockGeometry(128, 128, 128, 256)),
    Model("Kimi K3, unit 128", BlockGeometry(128, 128, 1_536, 1_536), KIMI_STATE_BYTES // KIMI_TOKEN_BYTES),
    Model("Kimi K3, unit 128, DCP 8", BlockGeometry(128, 128, 12_288, 12_288), KIMI_STATE_BYTES // KIMI_TOKEN_BYTES),
]


def requests_of(session: dict[str, Any], started_at: float = 0) -> Iterator[dict[str, Any]]:
    """Yields the requests of a session and of its subagents, whose times count from their own start in the trace."""
    for request in session["requests"]:
        if "requests" in request:
            yield from requests_of(request, started_at + request["t"])
        else:
            yield request | {"t": started_at + request["t"]}


def replay(session: dict[str, Any], model: Model, idle_seconds: float) -> Counter[str]:
    """Returns the sizes of a session's segments, tails and states, and of the written snapshots, in tokens of attention."""
    places = model.places()
    geometry = model.geometry
    hints = Hints(None)
    hashes_per_segment = geometry.segment_tokens // TRACE_HASH_TOKENS
    segments: set[int] = set()
    stored: list[StoredEnd] = []
    for record in sorted(requests_of(session), key=lambda record: record["t"]):
        hashes = record["hash_ids"][: record["in"] // TRACE_HASH_TOKENS]
        segments.update(hashes[hashes_per_segment - 1 :: hashes_per_segment])
        usable = {end.position: end for end in stored if end.is_in(hashes, record["in"] + record["out"])}
        start = max((position for position in usable if position < record["in"]), default=0)
        if start:
            usable[start].advance(record["t"], idle_seconds)
            usable[start].used_at = record["t"]

        block_hashes = range(record["in"] // geometry.hash_tokens)
        request = SimpleNamespace(num_tokens=record["in"], block_hashes=block_hashes, prompt_is_token_ids=None, mm_features=[])
        later_ends = places.choose(request, 0, hints, branches=[]).take(record["in"] + record["out"] - 1)
        new_ends = set(filter(places.is_useful, [*later_ends, places.prompt_end(request)])) - usable.keys()
        for end in new_ends:
            is_written = places.kind_of(start, end, hints) != "transient snapshot"
            stored.append(StoredEnd(end, hashes[: end // TRACE_HASH_TOKENS][-1:], record["t"], is_written))

        if new_ends:
            superseded = places.superseded_ends(min(start, max(new_ends) - 1), max(new_ends), hints)
            since_due = [position for position in superseded.since_due if position in usable]
            for position in usable.keys() & {*superseded.earlier, *since_due[1:]}:
                usable[position].demoted_at = min(usable[position].demoted_at, record["t"] + record.get("api_time", 0))

    sizes = Counter(segments=len(segments) * geometry.segment_tokens, states=len(stored) * model.state_tokens)
    for end in stored:
        end.advance(inf, idle_seconds)
        sizes["tails"] += model.tail_tokens(end.position)
        if end.is_written:
            sizes["written"] += model.tail_tokens(end.position) + model.state_tokens
    return sizes


def main(path: str, idle_seconds: float) -> None:
    """Prints a table with a row for each model."""
    totals: dict[Model, Counter[str]] = {model: Counter() for model in MODELS}
    open_trace = lzma.open if path.endswith(".xz") else open
    with open_trace(path, "rb") as lines:
        for line in lines:
            session = json.loads(line)
            for model in MODELS:
                totals[model] += replay(session, model, idle_seconds)

    print("| model | tails / segments | states / segments | all puts / segments | all writes / segments |\n|---|---|---|---|---|")
    for model, sizes in totals.items():
        tails = sizes["tails"] / sizes["segments"]
        states = sizes["states"] / sizes["segments"]
        writes = 1 + sizes["written"] / sizes["segments"]
        print(f"| {model.name} | {tails:.1%} | {states:.0%} | {1 + tails + states:.2f} | {writes:.2f} |")


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]) if len(sys.argv) > 2 else IDLE_SECONDS)
