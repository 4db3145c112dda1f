"""Test of the comparison itself: Dynamo receives a corrupted event, and the comparison must find a difference."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from ..engines import prompts
from ..engines.cache import Cache
from ..engines.events import CPU, GPU, Batch, Removed, Stored
from ..engines.fleet import Rank, fleet
from ..engines.publisher import ArrayPublisher
from ..servers import Indexer
from .compare import ComparisonResult
from .workload import Model, compare_prompts


@dataclass(frozen=True)
class Corruption:
    """A change of the batch that Dynamo receives."""

    apply: Callable[[Batch], Batch]
    needs_removal: bool = False
    """Whether the batch must remove a block. Otherwise it stores blocks."""


def _other_token(batch: Batch) -> Batch:
    stored = [event for event in batch.events if isinstance(event, Stored)]
    return replace(batch, events=[replace(event, tokens=[1, *event.tokens[1:]]) for event in stored])


def _other_tier(batch: Batch) -> Batch:
    stored = [event for event in batch.events if isinstance(event, Stored)]
    return replace(batch, events=[replace(event, medium=CPU) for event in stored])


def _other_rank(batch: Batch) -> Batch:
    return replace(batch, rank=1)


def _no_removal(batch: Batch) -> Batch:
    return replace(batch, events=[event for event in batch.events if not isinstance(event, Removed)])


CORRUPTIONS = {
    "a token": Corruption(_other_token),
    "a tier": Corruption(_other_tier),
    "a rank": Corruption(_other_rank),
    "a removal": Corruption(_no_removal, needs_removal=True),
}


def find_undetected(seed: int, hearth: Indexer, dynamo: Indexer) -> list[str]:
    """Returns the corruptions that the comparison did not find."""
    undetected = []
    for name, corruption in CORRUPTIONS.items():
        random = Random(seed)
        result = ComparisonResult()
        model = Model(f"corrupted {name}", 16, [None], evicts_parents=False, instances=1, ranks=1)
        whole = prompts.prompt(prompts.tokens_of(random, 8, 16), 16)
        with fleet([hearth, dynamo]) as engines:
            publisher = ArrayPublisher()
            rank = Rank(1, 0, model.name, 16, publisher, Cache(0), other_endpoint=publisher.corrupted_endpoint)
            engines.ranks.append(rank)
            engines.register(rank)
            engines.settle(random)

            rank.publish(rank.cache.compute(whole, blocks=4, cut=0))
            # Prefixes of the prompt are compared too.
            asked_prompts = [whole] * 8
            engines.settle(random)
            compare_prompts(result, hearth, dynamo, [rank], model, asked_prompts, random)
            before = len(result.mismatches)

            if corruption.needs_removal:
                events = rank.cache.evict(random, GPU, count=1, with_followers=False)
            else:
                events = rank.cache.compute(whole, blocks=8, cut=0)
            batch = Batch(events, 0)
            publisher.publish_both(batch, corruption.apply(batch))
            engines.settle(random)
            compare_prompts(result, hearth, dynamo, [rank], model, asked_prompts, random)
        if before > 0 or len(result.mismatches) == 0:
            undetected.append(f"{name}: {before} mismatches before it, {len(result.mismatches)} after")
    return undetected
