"""Keys and layout of LMCache chunks, which determine whose chunks are interchangeable.

LMCache's name of a chunk has the model, the rank, the group of layers, and a hash of all tokens up to the end of the
chunk, which depends on the chunk size. This module adds the release and the format. A server sees neither the
weights nor the settings of its engines, so the operator names them with `revision`. The texts here are part of the keys:
changing them makes stored chunks unreachable.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from importlib.metadata import version
from typing import Any

import torch
from lmcache.v1.distributed import api

from ..engine.reports.compatibility import format_traits
from ..layout import Layout

UNKNOWN_FORMAT = ""
"""The format of chunks without a known one, such as those that LMCache has serialized."""
RELEASE = version("lmcache")
TESTED = ("0.5.7.post1",)
"""The releases that the tests pin."""
SEPARATOR = "@"
"""Separates the parts of LMCache's chunk names: model, number of ranks and rank in hexadecimal digits, group of layers,
hash."""


@dataclass(frozen=True)
class ChunkDescription:
    """What a server registers in the cluster about one kind of its chunks."""

    model: str
    kind: str
    traits: dict[str, str]
    """The traits that servers must have in common to share such chunks."""


def memory_tags() -> Any:
    """Returns the tags by which LMCache classifies an adapter's medium. For Hearth they are storage and remote."""
    return api.MemoryTags(api.MemorySegment.STORAGE, api.MemoryResidency.REMOTE)


def chunk_layout() -> Layout:
    """Returns the layout of all chunks, without their origin."""
    return Layout("chunks of LMCache", page_order=format_traits({"LMCache": RELEASE}))


def model_of(name: str) -> str:
    """Returns the model of a chunk from its name in LMCache."""
    return name.partition(SEPARATOR)[0]


def describe_chunk(name: str, chunk_format: str, revision: str) -> ChunkDescription:
    """Returns the model, the kind and the traits under which chunks like this one are reported to the cluster.

    `name` is LMCache's name of the chunk: `model@ranks@group of layers@hash`. Parts that the name lacks are empty.
    `chunk_format` is the result of `format_of`, which is `UNKNOWN_FORMAT` for a chunk that LMCache has serialized to bytes.
    """
    model, _, rest = name.partition(SEPARATOR)
    ranks, _, rest = rest.partition(SEPARATOR)
    group, _, _ = rest.partition(SEPARATOR)
    # The first two hexadecimal digits are the number of ranks. The others name this chunk's rank.
    rank_count = ranks[:2]

    kind = "serialized" if chunk_format == UNKNOWN_FORMAT else f"group {group}"
    traits = {"revision": revision, "LMCache": RELEASE, "ranks": rank_count, "chunks": chunk_format}
    return ChunkDescription(model, f"LMCache, {kind}", traits)


def key_of(name: str, chunk_format: str) -> bytes:
    """Returns the key of a chunk from its name in LMCache."""
    return sha256(f"{name}\n{chunk_format}".encode()).digest()


def format_of(shapes: Sequence[torch.Size], dtypes: Sequence[torch.dtype]) -> str:
    """Returns the format of a chunk, which is the shapes and data types of its tensors as text, for its key.

    Flat tensors of bytes are a chunk that LMCache has serialized. Their format is `UNKNOWN_FORMAT`, whatever their length.
    """
    tensors = list(zip(shapes, dtypes, strict=True))
    is_serialized = all(dtype == torch.uint8 and len(shape) == 1 for shape, dtype in tensors)
    if is_serialized:
        return UNKNOWN_FORMAT
    return ", ".join(f"{tuple(shape)} {dtype}" for shape, dtype in tensors)
