"""The substitute for `HearthHiCache` on incompatible SGLang releases. It imports nothing from SGLang."""

from dataclasses import dataclass, field
from typing import Any

from ...engine.interface import Guard
from ..problems import report_failure, subclass_for_sglang
from ..settings import Settings


@dataclass
class NoHits:
    """The fields of SGLang's `PoolTransferResult` after a miss."""

    kv_hit_pages: int = 0
    extra_pool_hit_pages: dict[str, int] = field(default_factory=dict)
    restorable_prefix_pages: list[int] | None = None


class NoStorage:
    """Storage backend methods with which every lookup misses and every transfer fails."""

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        """Returns `None`, which SGLang treats as a miss or a failure where it expects a result."""

    def _fail_pages(self, keys: list[str], *args: Any, **kwargs: Any) -> list[None]:
        return [None] * len(keys)

    def _fail_pools(self, transfers: list[Any], *args: Any, **kwargs: Any) -> dict[str, list[bool]]:
        return {transfer.name: [False] * len(transfer.keys or []) for transfer in transfers}

    register_mem_pool_host = register_mem_host_pool_v2 = consumes_kv_hints = get_stats = _ignore
    exists = get = set = batch_set = _ignore
    batch_get = batch_get_v1 = batch_set_v1 = _fail_pages
    batch_get_v2 = batch_set_v2 = _fail_pools

    def batch_exists(self, *args: Any, **kwargs: Any) -> int:
        """Returns that no page is stored."""
        return 0

    def batch_exists_v2(self, *args: Any, **kwargs: Any) -> NoHits:
        """Returns that no pool has a page."""
        return NoHits()


def reporting_substitute(guard: Guard) -> type:
    """Returns the class that SGLang creates in place of the backend. It reports the error in `guard` to the cluster."""

    class ReportingNoStorage(NoStorage):
        def __init__(self, storage_config: Any, *args: Any, **kwargs: Any) -> None:
            self._problems = report_failure(guard, lambda: Settings.read(storage_config.extra_config))

        def close(self) -> None:
            self._problems.close()

    return subclass_for_sglang(ReportingNoStorage, "HiCacheStorage")
