"""Names of blocks in KV events."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class BlockNames:
    """Names of consecutive blocks of a prompt, as in the engine's KV events, where the last eight bytes of a hash
    identify a block.
    """

    model: str
    """Name of the model that the engine serves."""
    keys: list[bytes]
    """The keys of the blocks, at most 4,096."""
    token_ids: list[int]
    """The token ids of all blocks."""
    parent: bytes | None = None
    """The key of the block before the first one."""
    lora_name: str | None = None
    extra_keys: list[bytes] = field(default_factory=list)
    """Additional inputs of each block's hash, as MessagePack like in events; `b""` for a block without any. The list is
    empty if no block has any."""
    segment_blocks: int = 1
    """Number of consecutive blocks that are stored as one segment, under the key of the last of them."""
