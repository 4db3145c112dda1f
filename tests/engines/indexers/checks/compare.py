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

    def count_figure(self, *, is_held: bool, is_different: bool) -> None:
        """Counts a compared figure. `is_held` is whether it is not zero in Hearth's answer."""
        self.fields += 1
        if is_held:
            self.held += 1
        if is_different:
            self.by_design += 1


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
    """Compares the figures of one instance: those of each rank, and those of each tier, which are the best of any rank."""
    instance = str(ranks[0].instance)
    block_size = prompt.block_size
    expectations = [expected(rank.cache, prompt.blocks) for rank in ranks]

    for rank, wanted in zip(ranks, expectations, strict=True):
        our_tokens = ours.rank(instance, str(rank.rank))
        their_tokens = theirs.rank(instance, str(rank.rank))
        is_ours_right = our_tokens == wanted.hearth.gpu * block_size
        is_theirs_right = wanted.dynamo_least.gpu * block_size <= their_tokens <= wanted.dynamo_most.gpu * block_size
        if not is_ours_right or not is_theirs_right:
            result.fail(f"{where}, rank {rank.rank}: {[our_tokens, their_tokens]} tokens, {wanted} blocks")
        result.count_figure(is_held=our_tokens > 0, is_different=our_tokens != their_tokens)

    our_tiers = ours.tiers(instance)
    their_tiers = theirs.tiers(instance)
    best = _best([wanted.hearth for wanted in expectations], block_size)
    least = _best([wanted.dynamo_least for wanted in expectations], block_size)
    most = _best([wanted.dynamo_most for wanted in expectations], block_size)
    if our_tiers != best or not _is_between(their_tiers, least, most):
        result.fail(f"{where}: {[our_tiers, their_tiers]}, not {best}, and from {least} to {most}")
    result.count_figure(is_held=our_tiers.disk > 0, is_different=our_tiers != their_tiers)

    for answer, tiers in ((ours, our_tiers), (theirs, their_tiers)):
        if answer.longest(instance) != max(tiers.gpu, tiers.cpu, tiers.disk):
            result.fail(f"{where}: the longest of {tiers} is not {answer.longest(instance)}")
    if all(wanted.is_same for wanted in expectations) and ours.whole(instance) != theirs.whole(instance):
        result.fail(f"{where}: {ours.whole(instance)} and {theirs.whole(instance)}")


def _best(tiers: list[Tiers], block_size: int) -> Tiers:
    """Returns the longest prefix of any rank in each tier, in tokens."""
    return Tiers(
        gpu=max(each.gpu for each in tiers) * block_size,
        cpu=max(each.cpu for each in tiers) * block_size,
        disk=max(each.disk for each in tiers) * block_size,
    )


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
