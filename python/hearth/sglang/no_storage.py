"""The substitute for `HearthHiCache` in a release of SGLang with which it does not work."""

from typing import Any

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageFailureInjector


class NoStorage(HiCacheStorageFailureInjector):
    """A storage backend with which every lookup misses and every transfer fails.

    It is SGLang's own wrapper for injecting failures, set to fail always. It therefore has the interface of whichever release is
    installed.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # The wrapper forwards the calls that it does not fail to an inner backend. That is an instance of SGLang's abstract base
        # class here, made instantiable.
        defaults: Any = type("Defaults", HiCacheStorageFailureInjector.__bases__, {})
        defaults.__abstractmethods__ = frozenset()
        super().__init__(defaults(), random_delay_limit=0.0, failure_prob=1.0)
