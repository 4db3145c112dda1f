"""The substitute for `HearthHiCache` in a release of SGLang with which it does not work."""

from typing import Any

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageFailureInjector


class NoStorage(HiCacheStorageFailureInjector):
    """SGLang's backend for tests, with every transfer failing. It has the interface of the installed release."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # The other calls reach this backend, which has only the defaults of SGLang's base class.
        defaults: Any = type("Defaults", HiCacheStorageFailureInjector.__bases__, {})
        defaults.__abstractmethods__ = frozenset()
        super().__init__(defaults(), random_delay_limit=0.0, failure_prob=1.0)
