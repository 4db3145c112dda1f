"""An engine's command line, which holds the names and the port that the engine does not pass to its plug-ins.

An adapter runs in a child process of the engine's frontend. `multiprocessing` gives such a process the frontend's `sys.argv`.
A Ray actor has a different command line, and so does an application that embeds an engine.
"""

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from .names import ServingAddress

ABBREVIATED_FLAGS = ("served-model-name", "port", "host", "config", "headless")
"""The flags that are recognized in the abbreviated forms that `argparse` accepts. No other flag is a prefix of any of them."""
SERVER_MODULES = ("api_server", "grpc_server", "launch_server")
"""The modules that start a server of vLLM or SGLang with `python -m`."""


class CommandLine:
    """A command's flags, together with those in its `--config` YAML file."""

    def __init__(self, words: Sequence[str] | None = None) -> None:
        """Parses `words`, which start with the command name and default to this process's command line."""
        program, *self.arguments = (sys.argv if words is None else words) or [""]
        self.is_dynamo = Path(program).parts[-3:] in (("dynamo", "vllm", "__main__.py"), ("dynamo", "sglang", "__main__.py"))
        self.is_server = self.arguments[:1] == ["serve"] or Path(program).stem in SERVER_MODULES
        """Whether the command starts the engine's own server, which listens on a default port without `--port`."""
        self._flags = _parse_flags(self.arguments)
        if config_path := self.value("config"):
            self._flags = _read_config(config_path) | self._flags

    def has(self, *flags: str) -> bool:
        """Returns whether the command has one of these flags, which are named without their leading dashes."""
        return any(flag in self._flags for flag in flags)

    def value(self, *spellings: str) -> str:
        """Returns a flag's value; an empty string if it has none."""
        for flag in spellings:
            if values := self._flags.get(flag):
                return values[0]
        return ""

    def number(self, *spellings: str) -> int | None:
        """Returns a flag's value if it is a natural number."""
        value = self.value(*spellings)
        return int(value) if value.isdecimal() else None

    def served_names(self, known_name: str) -> list[str]:
        """Returns the `--served-model-name` values; an empty list if they do not belong to the engine with `known_name`."""
        values = self._flags.get("served-model-name", [])
        # Dynamo also accepts several names in one value.
        names = re.findall(r"[^\s,]+", " ".join(values)) if self.is_dynamo else values
        return names if known_name in (*values[:1], *names[:1]) else []


def dynamo_address() -> ServingAddress:
    """Returns a Dynamo worker's status server address, which is its only fixed port."""
    port = os.environ.get("DYN_SYSTEM_PORT", "")
    return ServingAddress(os.environ.get("DYN_SYSTEM_HOST", ""), int(port) if port.isdecimal() else 0)


def _parse_flags(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Returns the words after each flag. Of a repeated flag, the last one counts."""
    flags: dict[str, list[str]] = {}
    values: list[str] = []
    for word in arguments:
        if word.startswith("-"):
            flag, has_value, value = word.partition("=")
            values = [value] if has_value else []
            flags[_full_name(flag)] = values
        else:
            values.append(word)
    return flags


def _read_config(path: str) -> dict[str, list[str]]:
    """Returns the flags in a YAML file. Returns none for any other file, because another application may have its own
    `--config`.
    """
    # Both engines depend on this package, but Hearth does not.
    import yaml

    try:
        config = yaml.safe_load(Path(path).read_bytes()) if os.path.isfile(path) else None
    except (OSError, yaml.YAMLError):
        return {}
    if not isinstance(config, dict):
        return {}
    flags = {}
    for key, value in config.items():
        if value is not False and value is not None:
            values = value if isinstance(value, list) else [value]
            flags[_full_name(str(key))] = [str(each) for each in values]
    return flags


def _full_name(flag: str) -> str:
    """Returns the name of a flag without its leading dashes, with dashes for underscores, and without abbreviation."""
    name = flag.lstrip("-").replace("_", "-")
    if flag.startswith("--") and name:
        return next((full_name for full_name in ABBREVIATED_FLAGS if full_name.startswith(name)), name)
    return name
