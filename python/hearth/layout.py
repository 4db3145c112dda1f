"""The block layout, which determines which engines can share blocks."""

from dataclasses import dataclass
from functools import cached_property

from ._hearth import layout_id


@dataclass(frozen=True)
class Layout:
    """All properties that determine a block's bytes.

    Engines share blocks only if their layouts are equal, because the layout is part of every key. An engine with several
    block kinds, such as one per layer group, has one layout for each.
    """

    model: str
    """Name of the model, as configured in the engine."""
    revision: str = ""
    """Revision of the weights, if the engine has one."""
    dtype: str = "raw"
    """Data type of the elements, such as `bf16`. Buffers with another floating-point type are rejected."""
    block_tokens: int = 1
    """Number of tokens in a block."""
    tensor_parallel: tuple[int, int] = (0, 1)
    """This worker's tensor-parallel rank, and the rank count."""
    pipeline_parallel: tuple[int, int] = (0, 1)
    """This worker's pipeline-parallel rank, and the rank count."""
    shape: tuple[int, ...] = ()
    """Shape of a block, outermost dimension first, such as layers, K and V, tokens, heads, head size."""
    page_order: str = "raw"
    """Memory order within a block, such as `page_first`."""
    epoch: int = 0
    """The purge epoch, which engine adapters get from the cluster. With 0, `hearth purge --model` does not affect the blocks."""

    @cached_property
    def id(self) -> bytes:
        """The layout's 32-byte digest. `hearth get --layout` accepts it in hex."""
        return bytes(
            layout_id(
                self.model,
                self.revision,
                self.dtype,
                self.block_tokens,
                self.tensor_parallel,
                self.pipeline_parallel,
                self.shape,
                self.page_order,
                self.epoch,
            )
        )
