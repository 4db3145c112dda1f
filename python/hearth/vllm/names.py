"""The names under which the processes of a vLLM engine report.

This module imports nothing of vLLM, so that it also works in a release with which the rest of the adapter does not.
"""

import re
from collections.abc import Mapping
from typing import Any

from ..engine.reports.problem_reporter import EngineNames
from .settings import Settings


def engine_id_of(config: Any) -> str:
    """Returns the id of the engine without the suffix `_dpN`, which vLLM appends for each data-parallel rank.

    The result is equal in the engine's HTTP frontend, which exports it as a metric, and in all ranks, which report under it.
    """
    return re.sub(r"(_dp\d+)+$", "", config.kv_transfer_config.engine_id)


def names_of(config: Any, options: Mapping[str, Any] | None = None) -> EngineNames:
    """Returns where and as what an engine reports its problems. `options` are by default those of its connector."""
    if options is None:
        options = config.kv_transfer_config.kv_connector_extra_config
    model = config.model_config.served_model_name
    return EngineNames(report_settings(options), model, engine_id_of(config), config.parallel_config.data_parallel_index)


def report_settings(options: Mapping[str, Any]) -> Settings:
    """Returns the settings that reports need, from the options of a connector or a tier."""
    tiers = [tier for tier in options.get("secondary_tiers", ()) if tier.get("type") == "HearthTier"]
    if tiers:
        options = tiers[0]
    # The other options may be those of vLLM.
    return Settings.read({name: options[name] for name in ("addr", "tls_dir", "instance") if name in options})
