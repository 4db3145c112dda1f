"""The KV events of SGLang's scheduler: their way to the router, and to Dynamo's worker.

SGLang's names are imported within guards, because an engine that cannot forward its events still shares pages.
"""

import sys
from functools import cache, wraps
from pathlib import Path
from typing import Any
from urllib.parse import urlparse
from weakref import WeakSet

from ...engine.interface import Guard
from ...engine.reports.events import EventForwarder, ForwardingPublisher
from ...engine.reports.reporter import EngineReporter

WITHOUT_EVENTS = "does not show its own cache to the router"

_forwarders: WeakSet[EventForwarder] = WeakSet()


@cache
def install_recording() -> None:
    """Makes each scheduler that uses Hearth record KV events, even without `--kv-events-config`.

    The plugin calls this, because SGLang configures its cache before it creates Hearth's backend.
    """
    guard = Guard("SGLang", consequence=WITHOUT_EVENTS)
    with guard:
        from sglang.srt.managers.scheduler import Scheduler

        init_model_worker = Scheduler.init_model_worker

        @wraps(init_model_worker)
        def enable_events_and_init(*args: Any, **kwargs: Any) -> Any:
            with guard:
                _enable_events()
            return init_model_worker(*args, **kwargs)

        Scheduler.init_model_worker = enable_events_and_init


def _enable_events() -> None:
    """Configures KV events without a publisher, if this scheduler uses Hearth and has none."""
    from sglang.srt.managers.scheduler_components.kv_events_publisher import SchedulerKvEventsPublisher
    from sglang.srt.runtime_context import get_context

    arguments = get_context().resolved_server_args_dict()
    stores = arguments["hicache_storage_backend_extra_config"], arguments["unified_cache_external_linker_config"]
    if arguments["kv_events_config"] or not _names_hearth(*stores):
        return
    # With events, SGLang also queues metrics for Dynamo. That queue has no limit, and would have no receiver.
    SchedulerKvEventsPublisher.emit_kv_metrics = lambda _: None
    get_context().override("hearth", kv_events_config='{"publisher": "null"}')


def _names_hearth(*configs: object) -> bool:
    """Returns whether the configuration of a store has Hearth's module. SGLang reads a configuration `@PATH` from a file."""
    for config in map(str, configs):
        text = Path(config[1:]).read_text() if config.startswith("@") else config
        if "hearth.sglang" in text:
            return True
    return False


def forward_events(reporter: EngineReporter, block_tokens: int) -> None:
    """Passes the KV events of this scheduler to `reporter`. A publisher in the engine's configuration receives them too."""
    guard = _wrap_publisher()
    if guard.has_failed:
        reporter.set_problem("events", guard.problem)
    else:
        _forwarders.add(reporter.offer_events(lambda: block_tokens))


@cache
def _wrap_publisher() -> Guard:
    """Makes the scheduler publish through a `ForwardingPublisher`, and returns the guard of that change.

    The scheduler's publisher is replaced at its first use, because a backend may be attached before or after its creation.
    """
    guard = Guard("SGLang", consequence=WITHOUT_EVENTS)
    with guard:
        from msgspec import msgpack
        from sglang.srt.managers.scheduler_components.kv_events_publisher import SchedulerKvEventsPublisher

        publish_events = SchedulerKvEventsPublisher.publish_kv_events

        def forward(batch: Any) -> None:
            with guard:
                for forwarder in _forwarders:
                    forwarder.add(msgpack.encode(batch))

        @wraps(publish_events)
        def publish_and_forward(component: Any) -> None:
            with guard:
                publisher = component.kv_event_publisher
                if publisher is not None and not isinstance(publisher, ForwardingPublisher):
                    component.kv_event_publisher = ForwardingPublisher(publisher, forward)
            publish_events(component)

        SchedulerKvEventsPublisher.publish_kv_events = publish_and_forward
    return guard


@cache
def connect_dynamo_to_loopback() -> None:
    """Makes a worker of Dynamo in this process subscribe to KV events that SGLang publishes on 127.0.0.1.

    For any endpoint without a wildcard, Dynamo 1.6 connects to the outer address of its host instead.
    """
    dynamo: Any = sys.modules.get("dynamo.sglang.publisher")
    if dynamo is None:
        return
    with Guard("SGLang", consequence="shows its own cache to Dynamo only with --kv-events-port 0.0.0.0:PORT"):
        choose_address = dynamo.kv_event_connect_ip

        def prefer_loopback(endpoint: str) -> str:
            return "127.0.0.1" if urlparse(endpoint).hostname == "127.0.0.1" else choose_address(endpoint)

        dynamo.kv_event_connect_ip = prefer_loopback
