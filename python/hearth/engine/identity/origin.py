"""The part of a layout that can change while an engine runs. Pure."""

from dataclasses import dataclass, replace
from functools import lru_cache

from ...layout import Layout

LAYOUTS_MAX = 256
"""Maximum cached layouts. Each transfer needs its layout id, which is a digest of a long string."""


@dataclass(frozen=True)
class BlockOrigin:
    """What computed a block. Engines with equal layouts share blocks only if their origins are equal too."""

    model: str = ""
    """What a purge revokes as a whole. It changes seldom, because the cluster records each value until its purge."""
    weights: str = ""
    """Digest of everything that identifies the weights."""
    epoch: int = 0
    """The purge epoch of `model`."""


@lru_cache(LAYOUTS_MAX)
def with_origin(layout: Layout, origin: BlockOrigin) -> Layout:
    """Returns an adapter's `layout` for the blocks of one origin."""
    return replace(layout, model=origin.model, revision=f"{layout.model} {layout.revision} {origin.weights}", epoch=origin.epoch)
