"""Checksum computation on the device that holds the parameters, using portable PyTorch operations.

The tensors are read in pieces, through buffers of five times `PIECE_BYTES`. Each piece yields eight bytes, and the host waits
once for all of them.

A piece has a multilinear hash: the sum of its 32-bit words modulo 2**64, each multiplied by a random 64-bit key for its
position. Two different pieces have the same sum with a probability of at most 2**-32, because the difference of two words has
fewer than 32 trailing zeros. Integer sums do not depend on the addition order, so all devices agree.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from math import ceil
from typing import NamedTuple

import torch
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from ..weights import digest_of
from .checksums import RankChecksums

PIECE_BYTES = 16 << 20
"""Limit of a piece. With smaller pieces, a GPU would wait for Python to launch the next kernel."""
WORD_BYTES = 4
INTEGER_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""An integer type for each size in bytes. PyTorch cannot copy some quantized types, and might alter the bits of a NaN."""

NamedTensor = tuple[str, torch.Tensor]


class MovableExperts(NamedTuple):
    """One layer's experts on one rank, which the engine's load balancer (EPLB) may exchange with other ranks."""

    layer: str
    """A name that is equal on all ranks that exchange these experts."""
    tensors: Sequence[torch.Tensor]
    """Views of the parameters' leading elements. *Shape*: the first dimension is the expert slot."""
    logical_ids: Sequence[int]
    """The number within the model of the expert in each slot, which is negative for an empty slot."""


def checksum_rank(parameters: Iterable[NamedTensor], experts: Sequence[MovableExperts], device: torch.device) -> RankChecksums:
    """Returns the checksums of those `parameters` that are on `device`, after the work that is queued in its current stream."""
    names = []
    groups = [_fixed_tensors(parameters, experts, device)]
    for layer in experts:
        for slot, logical_id in enumerate(layer.logical_ids):
            if logical_id >= 0:
                names.append(f"{layer.layer}, expert {logical_id}")
                groups.append([("", tensor[slot]) for tensor in layer.tensors])

    with torch.inference_mode():
        fixed, *of_experts = _checksum_groups(groups, device)
    return RankChecksums(fixed, list(zip(names, of_experts, strict=True)))


def _fixed_tensors(
    parameters: Iterable[NamedTensor], experts: Sequence[MovableExperts], device: torch.device
) -> list[NamedTensor]:
    """Returns the parameter tensors on a device, sorted by name and excluding the movable experts."""
    movable = {tensor.data_ptr(): tensor for layer in experts for tensor in layer.tensors}
    fixed = []
    for name, tensor in _plain_tensors(parameters):
        if tensor.device.type != device.type:
            continue
        view = movable.get(tensor.data_ptr())
        if view is None:
            fixed.append((name, tensor))
        elif view.nbytes < tensor.nbytes:
            # Shared experts follow the movable ones.
            fixed.append((name, tensor[len(view) :]))
    return sorted(fixed, key=lambda named: named[0])


def _plain_tensors(tensors: Iterable[NamedTensor]) -> Iterator[NamedTensor]:
    """Replaces each wrapper tensor with its inner tensors, such as a TorchAO weight's values and scales."""
    for name, tensor in tensors:
        if is_traceable_wrapper_subclass(tensor):
            members, _ = tensor.__tensor_flatten__()
            yield from _plain_tensors((f"{name}.{member}", getattr(tensor, member)) for member in members)
        else:
            yield name, tensor.data


def _checksum_groups(groups: list[list[NamedTensor]], device: torch.device) -> list[str]:
    """Returns a checksum for each group, which covers the names, the order, the shapes, the types and the bytes of its
    tensors.
    """
    largest_bytes = max((tensor.nbytes for group in groups for _, tensor in group), default=0)
    hasher = PieceHasher(min(largest_bytes, PIECE_BYTES), device)
    piece_counts = []
    for group in groups:
        pieces = [piece for _, tensor in group for piece in _pieces_of(tensor)]
        piece_counts.append(len(pieces))
        for piece in pieces:
            hasher.add(piece)

    checksums = []
    for group, sums in zip(groups, hasher.read_sums().split(piece_counts), strict=True):
        descriptions = [f"{name} {tuple(tensor.shape)} {tensor.dtype}" for name, tensor in group]
        checksums.append(digest_of([descriptions, sums.tolist()]))
    return checksums


def _pieces_of(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Divides a tensor with any strides into views of at most `PIECE_BYTES`, which depend only on its shape and its type."""
    if tensor.nbytes == 0:
        return
    if tensor.nbytes <= PIECE_BYTES:
        yield tensor
        return
    row_bytes = tensor.nbytes // len(tensor)
    if row_bytes <= PIECE_BYTES:
        yield from tensor.split(PIECE_BYTES // row_bytes)
    else:
        for row in tensor:
            yield from _pieces_of(row)


class PieceHasher:
    """The buffers on a device in which pieces of at most `piece_bytes` are hashed, and the sums so far."""

    def __init__(self, piece_bytes: int, device: torch.device) -> None:
        word_count = ceil(piece_bytes / WORD_BYTES)
        self._words = torch.empty(word_count, dtype=torch.int32, device=device)
        self._products = torch.empty(word_count, dtype=torch.int64, device=device)
        self._keys = _random_keys(PIECE_BYTES // WORD_BYTES)[:word_count].to(device, non_blocking=True)
        self._sums: list[torch.Tensor] = []

    def add(self, piece: torch.Tensor) -> None:
        """Queues the computation of a piece's sum."""
        integers = piece.view(INTEGER_TYPES[piece.element_size()])
        word_count = ceil(piece.nbytes / WORD_BYTES)
        if piece.nbytes % WORD_BYTES != 0:
            self._words[word_count - 1].zero_()
        # The copy is contiguous and aligned, which the piece need not be.
        staged_bytes = self._words.view(torch.uint8)[: piece.nbytes]
        staged_bytes.view(integers.dtype).view(piece.shape).copy_(integers)

        products = self._products[:word_count]
        products.copy_(self._words[:word_count])
        products.mul_(self._keys[:word_count])
        self._sums.append(products.sum())

    def read_sums(self) -> torch.Tensor:
        """Waits for the device, and returns the sum of each piece."""
        if not self._sums:
            return torch.empty(0, dtype=torch.int64, device="cpu")
        return torch.stack(self._sums).cpu()


@cache
def _random_keys(count: int) -> torch.Tensor:
    """Returns the first keys of a sequence that is identical in all processes, unlike PyTorch's random numbers."""
    content = hashlib.shake_128(b"hearth parameters").digest(count * torch.int64.itemsize)
    return torch.frombuffer(bytearray(content), dtype=torch.int64)
