"""What the storage backend reads from SGLang's radix tree, which SGLang does not pass to a backend.

Only the scheduler's thread may use the tree. This module therefore wraps a method that the scheduler calls in each step. It
changes nothing in the tree, because all ranks' trees must stay identical.
"""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, Self
from weakref import WeakSet

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

from ...engine.interface import Guard
from ...engine.reports.causes import EngineProblem
from ...patches.table import SGLANG_TREE
from ...patches.wrapping import Patch, Patches

STEP_SECONDS_MAX = 5
"""Longest wait for the scheduler's next step. A paused scheduler has no steps."""
FLAGS_FIX = "start the engine with `hearth run`"

_readers: "WeakSet[TreeReader]" = WeakSet()


@dataclass(frozen=True)
class TreeSettings:
    """How the tree uses the backend."""

    prefix_pools: tuple[str, ...] = (PoolName.KV,)
    """The pools that have every page of a prompt, all at the same positions. The others have windows or states."""
    is_bigram: bool = False
    """Whether the hash of a page includes the next token, as with EAGLE unless the model has states."""
    load_tokens_min: int = 0
    problem: EngineProblem | None = None

    @classmethod
    def of_tree(cls, tree: Any) -> Self:
        """Reads the settings of a tree that has all its pools."""
        further_pools = [spec.pool_name for spec in tree.sidecar_pool_specs if spec.indices_from_pool == PoolName.KV]
        policy = tree.cache_controller.write_policy
        problem = None
        if policy != "write_through":
            cause = f"with --hicache-write-policy {policy}, other engines cannot load what this one has just computed"
            problem = EngineProblem("sharing", cause, FLAGS_FIX)
        elif not tree.hicache_storage_pass_prefix_keys:
            cause = 'without "hicache_storage_pass_prefix_keys", the lost start of a prompt is not saved again'
            problem = EngineProblem("sharing", cause, FLAGS_FIX)
        return cls((PoolName.KV, *further_pools), tree.tree_core.is_eagle, tree.prefetch_threshold, problem)


class TreeReader:
    """Reads one backend's tree between scheduler steps."""

    def __init__(self, config: HiCacheStorageConfig, guard: Guard, on_settings: Callable[[TreeSettings], None]) -> None:
        """Observes the tree whose backend has `config`. The scheduler's thread calls `on_settings` in its next step."""
        self._config = config
        self._guard = guard
        self._on_settings: Callable[[TreeSettings], None] | None = on_settings
        self._queries: SimpleQueue[tuple[str, Future[torch.Tensor | None]]] = SimpleQueue()
        Patches(SGLANG_TREE, Patch(UnifiedRadixCache, "check_hicache_events", _read_and_check_events))
        _readers.add(self)

    def host_indices_before(self, page_hash: str) -> torch.Tensor | None:
        """Returns the positions in host memory of all tokens before a page that SGLang is saving; `None` if they are unknown.

        This is for SGLang's backup thread, and waits for the scheduler's next step. The positions are valid until that save
        finishes.
        """
        answer: Future[torch.Tensor | None] = Future()
        self._queries.put((page_hash, answer))
        try:
            return answer.result(STEP_SECONDS_MAX)
        except TimeoutError:
            return None

    def close(self) -> None:
        """Stops observing the tree."""
        _readers.discard(self)

    def read_tree(self, tree: Any) -> None:
        """Responds to the waiting queries if `tree` is the observed one."""
        if self._guard.has_failed or (self._on_settings is None and self._queries.empty()):
            return
        with self._guard:
            if not tree.enable_storage or tree.cache_controller.storage_config is not self._config:
                return
            if self._on_settings:
                self._on_settings(TreeSettings.of_tree(tree))
                self._on_settings = None
            while not self._queries.empty():
                page_hash, answer = self._queries.get()
                answer.set_result(_host_indices_before(tree, page_hash))


def _host_indices_before(tree: Any, page_hash: str) -> torch.Tensor | None:
    # SGLang locks the node of a save, and evicts only leaves from host memory. So the node's ancestors stay in place too. With
    # `write_back` it also evicts inner nodes, whose memory could get other pages during a put (INV-SAME).
    if tree.is_write_back:
        return None
    core = tree.tree_core
    for node, _ in tree.ongoing_backup.values():
        # A node may have been split since its save started, so the page can be in an ancestor.
        hashes = core.get_prefix_hash_values(node) + core.get_hash_values(node)
        if page_hash in hashes:
            path = _host_indices_up_to(core, node)
            return None if path is None else path[: hashes.index(page_hash) * tree.page_size]
    return None


def _host_indices_up_to(core: Any, node: Any) -> torch.Tensor | None:
    """Returns the host memory positions for the tokens from the root through `node`; `None` if some are not in host memory."""
    indices = []
    while not core.is_root(node):
        pages = core.build_storage_backup_spec(node, pass_prefix_keys=False)
        if pages is None:
            return None
        indices.append(pages.host_value)
        node = core.get_parent_node_id(node)
    return torch.cat(indices[::-1])


def _read_and_check_events(check_events: Callable[..., Any], self: Any, *args: Any, **kwargs: Any) -> Any:
    """The hook for the method with which the scheduler collects the results of HiCache in each step."""
    for reader in _readers:
        reader.read_tree(self)
    return check_events(self, *args, **kwargs)
