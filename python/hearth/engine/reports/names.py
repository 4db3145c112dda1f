"""The served names and the address under which an engine reports. They do not affect its block keys."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass

from .causes import EngineProblem

SERVED_NAMES_MAX = 16
"""A node refuses a report with more served names."""
NAME_BYTES_MAX = 256
"""A node refuses a report with a longer name."""
PORT_MAX = 65_535


@dataclass(frozen=True)
class ServingAddress:
    """Where an engine accepts requests. Without the `instance` setting, the router names the engine after this address."""

    host: str = ""
    """The host on which it listens; empty for all addresses."""
    port: int = 0
    """0 if the port is unknown."""

    def report_fields(self) -> dict[str, str | int]:
        """Returns the report fields. An invalid address is reported as unknown, because a node would refuse the whole report."""
        if not 0 < self.port <= PORT_MAX or not _fits(self.host):
            return {}
        return {"serving_host": self.host, "serving_port": self.port}


def other_spellings(name: str) -> list[str]:
    """Returns a directory name's other spelling: with a trailing slash if it has none, and otherwise without it."""
    if "/" not in name or not os.path.isdir(name):
        return []
    return [name.rstrip("/") if name.endswith("/") else f"{name}/"]


def reportable_names(model: str, aliases: Iterable[str]) -> tuple[list[str], EngineProblem | None]:
    """Returns the served names that fit into a report, with `model` first, and the problem if any are omitted."""
    first, *further = dict.fromkeys(without_secrets(name) for name in (model, *filter(None, aliases)))
    kept = [name for name in further if _fits(name)][: SERVED_NAMES_MAX - 1]
    omitted = [name for name in further if name not in kept]
    if not omitted:
        return [first, *kept], None
    cause = f"Hearth does not know {len(omitted)} of its served names, such as {omitted[0]!r}"
    fix = f"use another of its names, or give it at most {SERVED_NAMES_MAX} names of up to {NAME_BYTES_MAX} bytes"
    return [first, *kept], EngineProblem("sharing", cause, fix)


def without_secrets(model: str) -> str:
    """Returns a served name without a URL's password and query. The default name is the model's address."""
    if "://" not in model:
        return model
    without_password = re.sub("://[^/]*@", "://", model)
    return without_password.partition("?")[0]


def _fits(name: str) -> bool:
    return name.isprintable() and len(name.encode()) <= NAME_BYTES_MAX
