"""Tracking of what an engine's prefix and encoder caches may hold, and which entries are stale.

A block is *stale* if it does not have the engine's current origin. So is every block that the engine computes on top of it. The
engine keeps using stale blocks until its caches are emptied, and none of them may be saved (INV-SAME, INV-REVOKE).
"""

import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

PROMPTS_MAX = 1 << 16
"""Limit of the remembered prompts. If an engine has had more, all prompts in its cache count as stale after a change."""


@dataclass
class CachedPrompts:
    """A superset of the prompts in an engine's caches. Each is represented by its first block's hash."""

    has_blocks: bool = False
    """Whether there is any prompt. A short one may have no hash yet."""
    first_blocks: set[bytes] = field(default_factory=set)
    has_others: bool = False
    """Whether the caches may have prompts that are not in `first_blocks`."""
    has_media: bool = False
    """Whether the encoder cache holds embeddings, such as image embeddings."""

    @property
    def is_empty(self) -> bool:
        """Whether there are neither blocks nor embeddings."""
        return not self.has_blocks and not self.has_media

    def add(self, first_blocks: Iterable[bytes], *, has_media: bool) -> None:
        """Adds prompts, up to the limit."""
        self.has_blocks = True
        self.has_media |= has_media
        if len(self.first_blocks) < PROMPTS_MAX:
            self.first_blocks.update(first_blocks)
        else:
            self.has_others = True

    def add_unknown(self) -> None:
        """Adds a prompt whose first block the adapter does not see."""
        self.has_blocks = True
        self.has_others = True

    def may_supply(self, first_blocks: Collection[bytes], *, is_cached: bool, has_media: bool) -> bool:
        """Returns whether a request may reuse one of these prompts. `is_cached` is whether it finds any cached blocks."""
        has_prefix = self.has_others or not self.first_blocks.isdisjoint(first_blocks)
        return (is_cached and has_prefix) or (has_media and self.has_media)


class EngineCache:
    """The content of all engine caches, including running requests' blocks."""

    def __init__(self) -> None:
        self.current = CachedPrompts()
        self.stale = CachedPrompts()
        self.foreign = CachedPrompts()
        """The prompts with blocks of unknown origin from another connector. Their requests may load, but not save."""
        self.is_revoked = False
        """Whether some of the stale content is from before a purge, so that it may be wrong."""
        self.emptied_at = time.monotonic()
        """No content is older than this time."""

    @property
    def is_empty(self) -> bool:
        """Whether the engine has computed and loaded nothing since it has emptied all caches."""
        return self.current.is_empty and self.stale.is_empty

    def make_stale(self) -> None:
        """Makes all content stale."""
        if self.current.has_blocks:
            self.stale.add(self.current.first_blocks, has_media=False)
        self.stale.has_others |= self.current.has_others
        self.stale.has_media |= self.current.has_media
        self.current = CachedPrompts()

    def remove_blocks(self) -> None:
        """Records that the engine has dropped all blocks. The encoder cache is reset separately."""
        self.current = CachedPrompts(has_media=self.current.has_media)
        self.stale = CachedPrompts(has_media=self.stale.has_media)
        self.foreign = CachedPrompts()
        self._record_removal()

    def remove_media(self) -> None:
        """Records that the engine has emptied its encoder cache."""
        self.current.has_media = False
        self.stale.has_media = False
        self._record_removal()

    def _record_removal(self) -> None:
        if self.stale.is_empty:
            self.is_revoked = False
        if self.is_empty:
            self.emptied_at = time.monotonic()
