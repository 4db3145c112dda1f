"""The bytes that the stored ends of prompts add, on a trace of agents with an infinite store. `make bench-ends TRACE=FILE`.

The positions of the ends are those of the connector. The trace has the format of kv-cache-tester, with one hash for each 64
tokens. Two ends count as one if they have the same position and the same hash before it.
"""

import json
import lzma
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil
from types import SimpleNamespace
from typing import Any

from hearth.engine.hints import Hints
from hearth.vllm.connector.caches import LayerGroups
from hearth.vllm.connector.geometry import BlockGeometry, round_down
from hearth.vllm.connector.scheduling.checkpoints import CheckpointPlaces

TRACE_HASH_TOKENS = 64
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

    def places(self) -> CheckpointPlaces:
        """Returns the connector's choice of checkpoints for this model."""
        page_tokens = dict.fromkeys((0, 1), self.geometry.block_tokens)
        states = [1] if self.state_tokens else []
        groups = LayerGroups(in_segments=[0], windows={}, states=states, page_tokens=page_tokens, draft_windows=[])
        return CheckpointPlaces(self.geometry, groups, dropped_tokens=0, interval_tokens=0)


MODELS = [
    Model("full attention, pages of 16", BlockGeometry(16, 16, 16, 256)),
    Model("full attention, pages of 128", BlockGeometry(128, 128, 128, 256)),
    Model("Kimi K3, unit 128", BlockGeometry(128, 128, 1_536, 1_536), KIMI_STATE_BYTES // KIMI_TOKEN_BYTES),
    Model("Kimi K3, unit 128, DCP 8", BlockGeometry(128, 128, 12_288, 12_288), KIMI_STATE_BYTES // KIMI_TOKEN_BYTES),
]


def requests_of(session: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the requests of a session and of its subagents."""
    for request in session["requests"]:
        if "requests" in request:
            yield from requests_of(request)
        else:
            yield request


def replay(session: dict[str, Any], model: Model) -> Counter[str]:
    """Returns the sizes of a session's segments, tails and states, in tokens of attention."""
    places = model.places()
    geometry = model.geometry
    hashes_per_segment = geometry.segment_tokens // TRACE_HASH_TOKENS
    segments: set[int] = set()
    checkpoints: set[tuple[int, ...]] = set()
    for record in requests_of(session):
        hashes = record["hash_ids"][: record["in"] // TRACE_HASH_TOKENS]
        segments.update(hashes[hashes_per_segment - 1 :: hashes_per_segment])
        request = SimpleNamespace(num_tokens=record["in"], block_hashes=range(record["in"] // geometry.hash_tokens))
        ends = places.choose(request, 0, Hints(None), branches=[]).take(record["in"] + record["out"] - 1)
        for end in filter(places.is_useful, [*ends, places.prompt_end(request)]):
            checkpoints.add((end, *hashes[: end // TRACE_HASH_TOKENS][-1:]))

    sizes = Counter(segments=len(segments) * geometry.segment_tokens, states=len(checkpoints) * model.state_tokens)
    for end, *_ in checkpoints:
        tail_tokens = end - round_down(end - 1, geometry.segment_tokens)
        sizes["tails"] += ceil(tail_tokens / geometry.block_tokens) * geometry.block_tokens
    return sizes


def main(path: str) -> None:
    """Prints a table with a row for each model."""
    totals: dict[Model, Counter[str]] = {model: Counter() for model in MODELS}
    open_trace = lzma.open if path.endswith(".xz") else open
    with open_trace(path, "rb") as lines:
        for line in lines:
            session = json.loads(line)
            for model in MODELS:
                totals[model] += replay(session, model)

    print("| model | tails / segments | states / segments | tails / (segments + states) |\n|---|---|---|---|")
    for model, sizes in totals.items():
        tails = sizes["tails"] / sizes["segments"]
        states = sizes["states"] / sizes["segments"]
        print(f"| {model.name} | {tails:.1%} | {states:.0%} | {tails / (1 + states):.1%} |")


if __name__ == "__main__":
    main(sys.argv[1])
