"""KV event forwarding from SGLang's scheduler to the router and to a Dynamo worker.

SGLang's names are imported within guards, because an engine that cannot forward its events still shares pages.
"""

import json
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlparse
from weakref import WeakSet

from msgspec import msgpack

from ...engine.reports.events import EventForwarder, ForwardingPublisher
from ...engine.reports.reporter import EngineReporter
from ...patches.entry import exists
from ...patches.table import (
    SGLANG_BIND_OPTION,
    SGLANG_DYNAMO_LOOPBACK,
    SGLANG_EVENT_BINDING,
    SGLANG_EVENT_FORWARDING,
    SGLANG_EVENT_RECORDING,
)
from ...patches.wrapping import Patch, Patches
from ..problems import EVENTS_GUARD
from ..releases import is_before_1_0

_forwarders: WeakSet[EventForwarder] = WeakSet()


def install_recording() -> None:
    """Makes each scheduler that uses Hearth record KV events, even without `--kv-events-config`.

    The plugin calls this, because SGLang configures its cache before it creates Hearth's backend.
    """
    from sglang.srt.managers.scheduler import Scheduler

    Patches(SGLANG_EVENT_RECORDING, Patch(Scheduler, "init_model_worker", _enable_events_and_init))


def _enable_events_and_init(init_model_worker: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    with EVENTS_GUARD:
        _enable_events()
    return init_model_worker(*args, **kwargs)


def _enable_events() -> None:
    """Configures KV events without a publisher, if this scheduler uses Hearth and has none.

    A configured publisher gets the option `bind` of `hearth run --kv-events-port`, which SGLang 0.5.21 would ignore.
    """
    from sglang.srt.disaggregation.kv_events import ZmqEventPublisher
    from sglang.srt.managers.scheduler_components.kv_events_publisher import SchedulerKvEventsPublisher
    from sglang.srt.runtime_context import get_context

    arguments = get_context().resolved_server_args_dict()
    stores = arguments["hicache_storage_backend_extra_config"], arguments.get("unified_cache_external_linker_config")
    if not _names_hearth(*stores):
        return
    if config := arguments["kv_events_config"]:
        if json.loads(config).get("bind") and not exists(SGLANG_BIND_OPTION):
            Patches(SGLANG_EVENT_BINDING, Patch(ZmqEventPublisher, "_socket_setup", _set_up_and_bind))
        return
    Patches(SGLANG_EVENT_RECORDING, Patch(SchedulerKvEventsPublisher, "emit_kv_metrics", _skip_metrics))
    get_context().override("hearth", kv_events_config=json.dumps(_config_without_publisher()))


def _config_without_publisher() -> dict[str, str]:
    """Returns the `--kv-events-config` with which SGLang records events and publishes none."""
    from sglang.srt.disaggregation.kv_events import EventPublisherFactory, NullEventPublisher

    if not is_before_1_0():
        return {"publisher": "null"}
    # SGLang 0.5 fails to create that publisher, because it passes arguments to it. The error means that the name is registered.
    with suppress(KeyError):
        EventPublisherFactory.register_publisher("hearth", lambda **_: NullEventPublisher())
    return {"publisher": "hearth", "endpoint": ""}


def _set_up_and_bind(set_up: Callable[..., None], self: Any) -> None:
    set_up(self)
    with EVENTS_GUARD:
        # These are the TCP addresses on which SGLang already listens.
        if self._endpoint.startswith("tcp://") and not any(wildcard in self._endpoint for wildcard in ("*", "::", "0.0.0.0")):
            self._pub.disconnect(self._endpoint)
            self._pub.bind(self._endpoint)


def _skip_metrics(*_: Any, **__: Any) -> None:
    """With events, SGLang also queues metrics for Dynamo. That queue has no limit, and would have no receiver."""


def _names_hearth(*configs: object) -> bool:
    """Returns whether the configuration of a store has Hearth's module. SGLang reads a configuration `@PATH` from a file."""
    for config in map(str, configs):
        text = Path(config[1:]).read_text() if config.startswith("@") else config
        if "hearth.sglang" in text:
            return True
    return False


def forward_events(reporter: EngineReporter, block_tokens: int) -> None:
    """Passes this scheduler's KV events to `reporter`. A publisher in the engine's configuration receives them too."""
    with EVENTS_GUARD:
        from sglang.srt.managers.scheduler_components.kv_events_publisher import SchedulerKvEventsPublisher

        Patches(SGLANG_EVENT_FORWARDING, Patch(SchedulerKvEventsPublisher, "publish_kv_events", _publish_and_forward))
        _forwarders.add(reporter.offer_events(lambda: block_tokens))


def _publish_and_forward(publish_events: Callable[..., None], self: Any) -> None:
    """Replaces the scheduler's publisher at its first use, because a backend may be attached before or after its creation."""
    with EVENTS_GUARD:
        publisher = self.kv_event_publisher
        if publisher is not None and not isinstance(publisher, ForwardingPublisher):
            self.kv_event_publisher = ForwardingPublisher(publisher, _forward)
    publish_events(self)


def _forward(batch: Any) -> None:
    with EVENTS_GUARD:
        for forwarder in _forwarders:
            forwarder.add(msgpack.encode(batch))


def connect_dynamo_to_loopback() -> None:
    """Makes a Dynamo worker in this process subscribe to KV events that SGLang publishes on 127.0.0.1.

    For any endpoint without a wildcard, Dynamo 1.6 connects to the outer address of its host instead.
    """
    if dynamo := sys.modules.get("dynamo.sglang.publisher"):
        Patches(SGLANG_DYNAMO_LOOPBACK, Patch(dynamo, "kv_event_connect_ip", _prefer_loopback))


def _prefer_loopback(choose_address: Callable[[str], str], endpoint: str) -> str:
    return "127.0.0.1" if urlparse(endpoint).hostname == "127.0.0.1" else choose_address(endpoint)
