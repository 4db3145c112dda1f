"""Keys and layout of LMCache chunks, which determine whose chunks are interchangeable.

LMCache's name of a chunk has the model, the rank, the group of layers, and a hash of all tokens up to the end of the
chunk, which depends on the chunk size. This module adds the release and the format. A server sees neither the
weights nor the settings of its engines, so the operator names them with `revision`. The texts here are part of the keys:
changing them makes stored chunks unreachable.
"""

from collections.abc import Sequence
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


def memory_tags() -> Any:
    """Returns the tags that describe Hearth to LMCache."""
    return api.MemoryTags(api.MemorySegment.STORAGE, api.MemoryResidency.REMOTE)


def layout_of(weights: str) -> Layout:
    """Returns the layout of all chunks of a server. `weights` is the id of its engines' weights and settings."""
    return Layout("chunks of LMCache", weights, page_order=format_traits({"LMCache": RELEASE}))


def traits_of(name: str, chunk_format: str, revision: str) -> tuple[str, str, dict[str, str]]:
    """Returns the model of a chunk, its kind, and the traits that servers must have in common to share it."""
    model, ranks, group, *_ = [*name.split(SEPARATOR), "", ""]
    traits = {"revision": revision, "LMCache": RELEASE, "ranks": ranks[:2], "chunks": chunk_format}
    kind = "serialized" if chunk_format == UNKNOWN_FORMAT else f"group {group}"
    return model, f"LMCache, {kind}", traits


def key_of(name: str, chunk_format: str) -> bytes:
    """Returns the key of a chunk from its name in LMCache."""
    return sha256(f"{name}\n{chunk_format}".encode()).digest()


def format_of(shapes: Sequence[torch.Size], dtypes: Sequence[torch.dtype]) -> str:
    """Describes the shapes and data types of a chunk's tensors."""
    parts = list(zip(shapes, dtypes, strict=True))
    if all(dtype == torch.uint8 and len(shape) == 1 for shape, dtype in parts):
        return UNKNOWN_FORMAT
    return ", ".join(f"{tuple(shape)} {dtype}" for shape, dtype in parts)
