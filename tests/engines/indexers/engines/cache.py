"""The cache of one data-parallel rank of an engine, with which the indexers' answers are compared."""

from collections.abc import Iterable
from dataclasses import replace
from random import Random

from .events import GPU, TIERS, Cleared, Event, Removed, Stored
from .prompts import Prompt


class Cache:
    """Blocks in three tiers. Every change returns the events that describe it.

    A mask turns block numbers into the engine's hashes, so that every engine has other hashes.

    A block is *shadowed* if an earlier block of its chain was evicted while it was stored. Dynamo 1.6.1 stores chains
    as edges and drops the blocks after an evicted block of an edge, until they are stored again.
    """

    def __init__(self, mask: int) -> None:
        self._mask = mask
        self.held: dict[str, dict[int, None]] = {tier: {} for tier in TIERS}
        self.shadowed: set[int] = set()
        self._parents: dict[int, int | None] = {}

    def compute(self, prompt: Prompt, blocks: int, cut: int) -> list[Event]:
        """Computes the missing ones of the first `blocks` blocks of a prompt, in two steps if `cut` is within them. As
        in engines, all blocks after the first missing one are computed and published again."""
        first = self.prefix(prompt.blocks[:blocks], [GPU])
        ends = [cut, blocks] if first < cut < blocks else [blocks]
        events: list[Event] = []
        for end in ends:
            if first < end:
                events.append(self._store(prompt, first, end, GPU))
                first = end
        return events

    def offload(self, prompt: Prompt, random: Random, tier: str) -> list[Event]:
        """Copies some blocks from GPU memory to a lower tier, if they start the prompt or that tier has the block
        before them."""
        end = self.prefix(prompt.blocks, [GPU])
        if end == 0:
            return []
        first = random.choice([0, random.randrange(end)])
        return [self._store(prompt, first, random.randint(first + 1, end), tier)]

    def evict(self, random: Random, tier: str, count: int, *, with_followers: bool) -> list[Event]:
        """Evicts `count` blocks: any blocks, with one event for each as in vLLM, or only blocks without successors,
        with one event for all."""
        evicted_blocks: list[int] = []
        for _ in range(min(count, len(self.held[tier]))):
            parents = {self._parents[block] for block in self.held[tier]}
            candidates = [block for block in self.held[tier] if with_followers or block not in parents]
            block = random.choice(candidates)
            del self.held[tier][block]
            evicted_blocks.append(block)
            if tier == GPU:
                self._shadow(block)
        hashes = [self.hash(block) for block in evicted_blocks]
        if with_followers:
            return [Removed([number], tier) for number in hashes]
        return [Removed(hashes, tier)] if hashes else []

    def window_events(self, prompt: Prompt, random: Random) -> list[Event]:
        """Returns events of layers with a sliding window: their own blocks, and removals of blocks that all other
        layers still have. These events do not change any prefix."""
        stored = self._stored_event(prompt, 0, len(prompt.blocks), GPU)
        held = list(self.held[GPU])[-random.randint(1, 4) :]
        return [
            replace(stored, group=1, kind="sliding_window"),
            Removed([self.hash(block) for block in held], GPU, group=1),
        ]

    def clear(self) -> list[Event]:
        """Removes all blocks from all tiers."""
        for held in self.held.values():
            held.clear()
        self.shadowed.clear()
        return [Cleared()]

    def prefix(self, blocks: list[int], tiers: Iterable[str], start: int = 0) -> int:
        """Returns the position of the first block from `start` on that is in none of the tiers, or the number of blocks."""
        end = start
        while end < len(blocks) and any(blocks[end] in self.held[tier] for tier in tiers):
            end += 1
        return end

    def hash(self, block: int) -> int:
        """Returns the engine's hash of a block."""
        return block ^ self._mask

    def _store(self, prompt: Prompt, first: int, end: int, tier: str) -> Stored:
        blocks = prompt.blocks[first:end]
        parent = prompt.blocks[first - 1] if first > 0 else None
        for at, block in enumerate(blocks):
            self.held[tier][block] = None
            self._parents[block] = blocks[at - 1] if at > 0 else parent
        if tier == GPU and parent not in self.shadowed:
            self.shadowed.difference_update(blocks)
        elif tier == GPU:
            # An indexer that has dropped the previous block ignores these.
            self.shadowed.update(blocks)
        return self._stored_event(prompt, first, end, tier)

    def _stored_event(self, prompt: Prompt, first: int, end: int, tier: str) -> Stored:
        return Stored(
            hashes=[self.hash(block) for block in prompt.blocks[first:end]],
            parent=self.hash(prompt.blocks[first - 1]) if first > 0 else None,
            tokens=prompt.span(first, end),
            block_size=prompt.block_size,
            medium=tier,
            lora=prompt.lora,
            salt=prompt.salt,
            group=0,
            kind="full_attention",
        )

    def _shadow(self, evicted: int) -> None:
        """Marks the blocks in GPU memory that follow an evicted block of their chain."""
        cut_off = {evicted}
        # Blocks can be stored again before their parents, so one pass in the order of storage is not sufficient.
        while True:
            children = {block for block in self.held[GPU] if self._parents[block] in cut_off}
            if children <= cut_off:
                break
            cut_off |= children
        self.shadowed |= cut_off
        self.shadowed.discard(evicted)
