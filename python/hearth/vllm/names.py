"""The names under which a vLLM engine's processes report.

This module imports nothing from vLLM, so that it also works in a release with which the rest of the adapter does not.
"""

import os
import re
from collections.abc import Mapping
from typing import Any

from ..engine.reports.command_line import CommandLine, dynamo_address
from ..engine.reports.names import ServingAddress, other_spellings
from ..engine.reports.problem_reporter import EngineNames
from .settings import Settings

DEFAULT_PORT = 8_000
SNAPSHOT_PATH = re.compile(r".*/models--([^/]+)/snapshots/[^/]+")
"""A model in the cache of Hugging Face, whose directory has the repository id with `--` for its slash."""


def engine_id_of(config: Any) -> str:
    """Returns the engine id without the `_dpN` suffix, which vLLM appends for each data-parallel rank.

    The result is the same in the engine's HTTP frontend, which exports it as a metric, and in all ranks, which report under
    it.
    """
    return re.sub(r"(_dp\d+)+$", "", config.kv_transfer_config.engine_id)


def names_of(config: Any, options: Mapping[str, Any] | None = None) -> EngineNames:
    """Returns where and under which names an engine reports its problems. `options` defaults to its connector's options."""
    if options is None:
        options = config.kv_transfer_config.kv_connector_extra_config
    rank = config.parallel_config.data_parallel_index
    return EngineNames(report_settings(options), served_names(config)[0], engine_id_of(config), rank, serving_address(rank))


def served_names(config: Any) -> list[str]:
    """Returns the names under which the engine's frontend serves the model. vLLM's configuration has only the first one."""
    command = CommandLine()
    name = config.model_config.served_model_name
    if names := command.served_names(name):
        return names
    if repository := _replaced_repository(name, command):
        return [repository, name, *other_spellings(name)]
    return [name, *other_spellings(name)]


def serving_address(dp_rank: int) -> ServingAddress:
    """Returns the address of the frontend that passes requests to a data-parallel rank."""
    command = CommandLine()
    if command.is_dynamo:
        return dynamo_address()
    # The frontend of a headless rank is on another host, and has its own command line.
    if command.has("headless", "uds") or command.number("api-server-count", "asc") == 0:
        return ServingAddress()

    port = command.number("port")
    if port is None:
        port = DEFAULT_PORT if command.is_server else 0
    if port and command.has("data-parallel-multi-port-external-lb", "dpm"):
        # Each rank of this host has its own frontend, and their ports are consecutive.
        first_rank = command.number("data-parallel-start-rank", "dpr") or 0
        port += (dp_rank - first_rank) % (command.number("data-parallel-size-local", "dpl") or 1)
    return ServingAddress(command.value("host"), port)


def _replaced_repository(name: str, command: CommandLine) -> str | None:
    """Returns the repository id that vLLM has replaced by the directory `name`, as it does with `HF_HUB_OFFLINE=1`.

    The frontend still serves the model under that id.
    """
    model = command.value("model")
    if command.arguments[:1] == ["serve"] and command.arguments[1:] and not command.arguments[1].startswith("-"):
        model = command.arguments[1]
    if name in (model, *command.arguments) or not os.path.isdir(name):
        return None
    if snapshot := SNAPSHOT_PATH.fullmatch(name):
        return snapshot[1].replace("--", "/")
    # The cache of ModelScope has other paths.
    return model if model and command.is_server else None


def report_settings(options: Mapping[str, Any]) -> Settings:
    """Returns the settings that reports need, from a connector's or tier's options."""
    tiers = [tier for tier in options.get("secondary_tiers", ()) if tier.get("type") == "HearthTier"]
    if tiers:
        options = tiers[0]
    # The other options may be those of vLLM.
    return Settings.read({name: options[name] for name in ("addr", "tls_dir", "instance") if name in options})
