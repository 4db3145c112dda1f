"""Comparison of the answers of two indexers with each other and with the expected ones."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ..engines.fleet import Rank
from ..engines.prompts import Prompt
from ..servers import Indexer, Reply
from .expected_tiers import Tiers, expected


@dataclass
class ComparisonResult:
    """The results of comparisons."""

    answers: int = 0
    """Number of compared answers."""
    fields: int = 0
    """Number of compared figures of ranks and instances."""
    held: int = 0
    """Number of figures that are not zero."""
    by_design: int = 0
    """Number of figures with an allowed difference."""
    mismatches: list[str] = field(default_factory=list)

    def fail(self, mismatch: str) -> None:
        """Adds a mismatch."""
        self.mismatches.append(mismatch)


def compare(
    result: ComparisonResult,
    hearth: Indexer,
    dynamo: Indexer,
    ranks: Iterable[Rank],
    prompt: Prompt,
    path: str,
    request: Any,
) -> None:
    """Sends the same request to both indexers, and compares every field of the answers."""
    replies = [hearth.post(path, request), dynamo.post(path, request)]
    where = f"{dynamo.name}, {path}, {len(prompt.blocks)} blocks, adapter {prompt.lora}, salt {prompt.salt}"
    if any(reply.status != 200 for reply in replies):
        result.fail(f"{where}: {replies}")
        return
    ours, theirs = (_QueryResponse(reply) for reply in replies)
    result.answers += 1
    instances: dict[int, list[Rank]] = {}
    for rank in ranks:
        instances.setdefault(rank.instance, []).append(rank)
    for instance, its_ranks in instances.items():
        _compare_instance(result, f"{where}, instance {instance}", ours, theirs, its_ranks, prompt)
    unknown = (ours.names() | theirs.names()) - {str(instance) for instance in instances}
    if unknown:
        result.fail(f"{where}: the answer has the unrelated instances {unknown}")
    if ours.keys != theirs.keys:
        result.fail(f"{where}: the answers have the fields {ours.keys} and {theirs.keys}")


def _compare_instance(
    result: ComparisonResult,
    where: str,
    ours: "_QueryResponse",
    theirs: "_QueryResponse",
    ranks: list[Rank],
    prompt: Prompt,
) -> None:
    instance, size = str(ranks[0].instance), prompt.block_size
    each = [expected(rank.cache, prompt.blocks) for rank in ranks]
    for rank, wanted in zip(ranks, each, strict=True):
        result.fields += 1
        found = [answer.rank(instance, str(rank.rank)) for answer in (ours, theirs)]
        least, most = (limit.gpu * size for limit in (wanted.dynamo_least, wanted.dynamo_most))
        if found[0] != wanted.hearth.gpu * size or not least <= found[1] <= most:
            result.fail(f"{where}, rank {rank.rank}: {found} tokens, {wanted} blocks")
        result.held += found[0] > 0
        result.by_design += found[0] != found[1]
    result.fields += 1
    found_tiers = [answer.tiers(instance) for answer in (ours, theirs)]
    best = _best([wanted.hearth for wanted in each], size)
    least_tiers = _best([wanted.dynamo_least for wanted in each], size)
    most_tiers = _best([wanted.dynamo_most for wanted in each], size)
    if found_tiers[0] != best or not _is_between(found_tiers[1], least_tiers, most_tiers):
        result.fail(f"{where}: {found_tiers}, not {best}, and from {least_tiers} to {most_tiers}")
    result.held += found_tiers[0].disk > 0
    result.by_design += found_tiers[0] != found_tiers[1]
    for answer, tiers in zip((ours, theirs), found_tiers, strict=True):
        if answer.longest(instance) != max(tiers.gpu, tiers.cpu, tiers.disk):
            result.fail(f"{where}: the longest of {tiers} is not {answer.longest(instance)}")
    if all(wanted.is_same for wanted in each) and ours.whole(instance) != theirs.whole(instance):
        result.fail(f"{where}: {ours.whole(instance)} and {theirs.whole(instance)}")


def _best(tiers: list[Tiers], block_size: int) -> Tiers:
    columns = zip(*((each.gpu, each.cpu, each.disk) for each in tiers), strict=True)
    return Tiers(*(max(column) * block_size for column in columns))


def _is_between(found: Tiers, least: Tiers, most: Tiers) -> bool:
    return least.gpu <= found.gpu <= most.gpu and least.cpu <= found.cpu <= most.cpu and least.disk <= found.disk <= most.disk


class _QueryResponse:
    """An answer in Dynamo's format. It omits instances without blocks."""

    def __init__(self, reply: Reply) -> None:
        self._body = reply.body
        self.keys = set(self._body)

    def names(self) -> set[str]:
        return set(self._body["instances"]) | set(self._body["scores"])

    def rank(self, instance: str, rank: str) -> int:
        """Returns the prefix that a rank has in GPU memory, in tokens."""
        return int(self._body["scores"].get(instance, {}).get(rank, 0))

    def tiers(self, instance: str) -> Tiers:
        found = self._body["instances"].get(instance, {})
        return Tiers(found.get("gpu", 0), found.get("cpu", 0), found.get("disk", 0))

    def longest(self, instance: str) -> int:
        return int(self._body["instances"].get(instance, {}).get("longest_matched", 0))

    def whole(self, instance: str) -> tuple[Any, Any]:
        """Returns all fields of an instance."""
        return self._body["instances"].get(instance), self._body["scores"].get(instance)
