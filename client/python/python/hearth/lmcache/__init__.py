"""Integration with LMCache: LMCache servers store their chunks in Hearth and load those that another server has stored.

    lmcache server --l2-adapter '{"type": "plugin", "module_path": "hearth.lmcache", "class_name": "HearthL2Adapter",
      "adapter_params": {"addr": "127.0.0.1:7400", "revision": "NAME"}}'

With the type `native_plugin`, use the class `HearthConnector` and the same parameters. LMCache then reports less about
the chunks.

`Settings` documents the `adapter_params`.
"""

from .adapter import HearthL2Adapter
from .connector import HearthConnector
from .settings import Settings

__all__ = ["HearthConnector", "HearthL2Adapter", "Settings"]
