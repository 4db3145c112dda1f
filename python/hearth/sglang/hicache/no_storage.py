"""The substitute for `HearthHiCache` in a release of SGLang with which it does not work."""

from typing import Any

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageFailureInjector

from ...engine.interface import Guard
from ..problems import report_failure
from ..settings import Settings


class NoStorage(HiCacheStorageFailureInjector):
    """A storage backend with which every lookup misses and every transfer fails.

    It is SGLang's own wrapper for injecting failures, set to fail always. It therefore has the interface of whichever release is
    installed.
    """

    def __init__(self) -> None:
        # The wrapper forwards the calls that it does not fail to an inner backend. That is an instance of SGLang's abstract base
        # class here, made instantiable.
        defaults: Any = type("Defaults", HiCacheStorageFailureInjector.__bases__, {})
        defaults.__abstractmethods__ = frozenset()
        super().__init__(defaults(), random_delay_limit=0.0, failure_prob=1.0)


def reporting_substitute(guard: Guard) -> type[NoStorage]:
    """Returns the class that SGLang creates in place of the backend. It reports the error of `guard` to the cluster."""

    class ReportingNoStorage(NoStorage):
        def __init__(self, storage_config: Any, *args: Any, **kwargs: Any) -> None:
            super().__init__()
            self._problems = report_failure(guard, lambda: Settings.read(storage_config.extra_config))

        def close(self) -> None:
            self._problems.close()

    return ReportingNoStorage
