"""KV event forwarding from vLLM's scheduler to the router and to a port. The events describe requests' cached blocks.

vLLM's names are imported within guards, because an engine that cannot forward its events still shares blocks.
"""

import uuid
from collections.abc import Callable, Mapping
from typing import Any

from ...engine.interface import Guard
from ...engine.reports.events import ForwardingPublisher, without_host_tokens
from ...engine.reports.reporter import EngineReporter
from ...patches.table import VLLM_EVENT_FORWARDING, VLLM_EVENTS_PORT
from ...patches.wrapping import Patch, Patches
from .process_guards import EVENTS_PORT, HOST_EVENTS

REPLAY_PORT_OFFSET = 16
"""Offset from the `hearth run --kv-events-port` port to its replay port."""


def forward_events(scheduler: Any, reporter: EngineReporter, read_block_tokens: Callable[[], int]) -> None:
    """Makes a scheduler that is creating its connector record KV events, and pass them to `reporter`.

    The scheduler creates its publisher and its cache after the connector. A publisher in the engine's configuration receives
    the events too. An error is reported as an engine problem.
    """
    guard = Guard("vLLM", consequence="does not report its prefix cache to the router")
    guard.report_to(reporter)
    with guard:
        from msgspec import msgpack
        from vllm.config import KVEventsConfig
        from vllm.distributed.kv_events import EventPublisherFactory

        VLLM_EVENT_FORWARDING.check()
        own_config = scheduler.kv_events_config
        create_publisher = EventPublisherFactory.create

        def forward(batch: Any) -> None:
            with guard:
                forwarder.add(msgpack.encode(without_host_tokens(batch)))

        # The factory keeps a constructor for ever, which must not keep the reporter and its client alive.
        unclaimed = [forward]

        def create_forwarding_publisher(data_parallel_rank: int, **_: Any) -> ForwardingPublisher:
            return ForwardingPublisher(create_publisher(own_config, data_parallel_rank), unclaimed.pop())

        config = KVEventsConfig(enable_kv_cache_events=True)
        # The constructor accepts only vLLM's own publishers. The name is unique, because a process may have several engines.
        config.publisher = f"hearth-{uuid.uuid4().hex}"
        EventPublisherFactory.register_publisher(config.publisher, create_forwarding_publisher)
        forwarder = reporter.offer_events(read_block_tokens)
        scheduler.kv_events_config = config
        scheduler.enable_kv_cache_events = True


def record_host_events(config: Any) -> None:
    """Makes the `OffloadingConnector` that is created from `config` record KV events for its host cache."""
    with HOST_EVENTS:
        from vllm.config import KVEventsConfig

        if config.kv_events_config is None or not config.kv_events_config.enable_kv_cache_events:
            config.kv_events_config = KVEventsConfig(enable_kv_cache_events=True, publisher="null")


def bind_events_port() -> None:
    """Makes vLLM's publisher listen at the `hearth run --kv-events-port` address.

    vLLM listens only on all interfaces, and connects to an endpoint with an address such as 127.0.0.1. It keeps doing so for the
    endpoints in a user's own configuration.
    """
    with EVENTS_PORT:
        from vllm.distributed.kv_events import ZmqEventPublisher

        Patches(VLLM_EVENTS_PORT, Patch(ZmqEventPublisher, "__init__", _initialize_and_bind))


def _initialize_and_bind(initialize: Callable[..., None], self: Any, *args: Any, **kwargs: Any) -> None:
    """The hook for the constructor of the publisher `self`. `initialize` is the original."""
    with EVENTS_PORT:
        if _is_events_port(kwargs):
            Patches(VLLM_EVENTS_PORT, Patch(self, "_is_bind_endpoint", lambda *_: True))
    initialize(self, *args, **kwargs)


def _is_events_port(arguments: Mapping[str, Any]) -> bool:
    """Returns whether the arguments of a publisher are from `--kv-events-port`.

    vLLM's configuration has no field for this, and an unknown setting would stop an engine with an older adapter. The flag's two
    endpoints have a fixed distance at one address. That address is local, because vLLM always binds the replay endpoint.
    """
    address, _, port = arguments.get("endpoint", "").rpartition(":")
    return port.isdecimal() and arguments.get("replay_endpoint") == f"{address}:{int(port) + REPLAY_PORT_OFFSET}"
