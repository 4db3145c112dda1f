"""Simulated engines with several instances and ranks, which all indexers follow."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

from ..servers import Indexer
from .cache import Cache
from .events import CPU, DISK, GPU, Batch, Event, Stored
from .prompts import prompt, tokens_of
from .publisher import Publisher

SETTLE_S = 60.0
REPEAT_S = 0.3


@dataclass
class Rank:
    """One data-parallel rank of an instance."""

    instance: int
    rank: int
    model: str
    block_size: int
    publisher: Publisher
    cache: Cache
    other_endpoint: str | None = None
    """The endpoint for all indexers except Hearth, if it is a different one."""
    shares_publisher: bool = False
    """Whether all ranks of the instance share the publisher. Their batches then contain the rank."""
    is_registered: bool = False

    def publish(self, events: list[Event]) -> None:
        """Publishes events, if there are any."""
        if events:
            self.publisher.publish(Batch(events, self.rank))


@dataclass
class Fleet:
    """All ranks, and the indexers that follow them. The first indexer is Hearth."""

    indexers: list[Indexer]
    ranks: list[Rank] = field(default_factory=list)

    def register(self, rank: Rank, **fields: Any) -> None:
        """Registers a rank with every indexer. `fields` are added to the requests."""
        for indexer in self.indexers:
            uses_other_endpoint = rank.other_endpoint is not None and indexer is not self.indexers[0]
            request: dict[str, Any] = {
                "instance_id": rank.instance,
                "endpoint": rank.other_endpoint if uses_other_endpoint else rank.publisher.endpoint,
                "replay_endpoint": rank.publisher.replay_endpoint,
                "model_name": rank.model,
                "block_size": rank.block_size,
                # Ranks that share a publisher are registered once; their batches contain the rank.
                "dp_rank": None if rank.shares_publisher else rank.rank,
            } | fields
            reply = indexer.post("/register", request)
            if reply.status != 201:
                raise AssertionError(f"{indexer.name} does not follow {request}: {reply}")
        rank.is_registered = True

    def settle(self, random: Random) -> None:
        """Waits until every indexer has applied all published events.

        Each rank finally publishes a unique block in each tier. Indexers apply the events of a publisher in order, and
        Dynamo has one queue per tier. The block is published repeatedly, because an indexer that has not subscribed yet
        misses it; the next batch then makes it request a replay.
        """
        waiting = [_Marker(rank, random) for rank in self.ranks]
        deadline = time.monotonic() + SETTLE_S
        while waiting:
            for marker in waiting:
                marker.publish()
            repeat = time.monotonic() + REPEAT_S
            while waiting and time.monotonic() < repeat:
                waiting = [marker for marker in waiting if not all(map(marker.is_seen, self.indexers))]
                time.sleep(0.01)
            if time.monotonic() > deadline:
                silent = [(marker.rank.instance, marker.rank.rank) for marker in waiting]
                raise AssertionError(f"events of the instances and ranks {silent} were not applied within {SETTLE_S} s")


class _Marker:
    """A unique block of one rank in each tier."""

    def __init__(self, rank: Rank, random: Random) -> None:
        self.rank = rank
        self._tokens = {tier: tokens_of(random, 1, rank.block_size) for tier in (GPU, CPU, DISK)}

    def publish(self) -> None:
        events: list[Event] = []
        for tier, tokens in self._tokens.items():
            block = self.rank.cache.hash(prompt(tokens, self.rank.block_size).blocks[0])
            events.append(Stored([block], None, tokens, self.rank.block_size, tier))
        self.rank.publish(events)

    def is_seen(self, indexer: Indexer) -> bool:
        return all(self._is_in(indexer, tier.lower(), tokens) for tier, tokens in self._tokens.items())

    def _is_in(self, indexer: Indexer, tier: str, tokens: list[int]) -> bool:
        ask = {"model_name": self.rank.model, "token_ids": tokens}
        answer = indexer.post("/query", ask).body
        found = answer.get("instances", {}).get(str(self.rank.instance), {})
        return bool(found.get(tier) == self.rank.block_size)


@contextmanager
def fleet(indexers: list[Indexer]) -> Iterator[Fleet]:
    """Creates a fleet without engines. At the end, its engines are unregistered and their publishers closed."""
    created = Fleet(indexers)
    try:
        yield created
    finally:
        registered = {(rank.instance, rank.model) for rank in created.ranks if rank.is_registered}
        for instance, model in registered:
            for indexer in created.indexers:
                indexer.post("/unregister", {"instance_id": instance, "model_name": model})
        # Several ranks may share a publisher.
        for publisher in dict.fromkeys(rank.publisher for rank in created.ranks):
            publisher.close()
