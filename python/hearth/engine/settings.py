"""Hearth settings shared by all engine integrations."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Self

from .._hearth import parse_ms, parse_size, split_list
from ..client import DEADLINE_MS_MAX
from ..errors import ConfigError
from .segments import SEGMENT_TOKENS


@dataclass(frozen=True)
class EngineSettings:
    """The settings that all engines have."""

    addr: str | list[str]
    """`HOST:PORT` of one or more nodes. The engine finds the local node. The default is the `HEARTH_ADDR` environment
    variable, which is a comma-separated list.
    """
    lookup_timeout_ms: int = 100
    """How long a request may wait for the lookup of its blocks. Blocks with an unknown status are then computed."""
    load_timeout_ms: int = 2_000
    """How long a request may wait for its blocks while none arrives. Missing blocks are then computed."""
    save_timeout_ms: int = 10_000
    """How long the storage of a block may take. No request waits for it."""
    revision: str = ""
    """Only engines with the same value share blocks. It also names weights whose files Hearth cannot read, such as those
    in a bucket. The checksums of their parameters must then be equal too."""
    run: str = ""
    """Name of a training run. Engines in a run share blocks while they have the same weight version, the same parameter
    checksums, and have last loaded the same files. Without it, versions are not compared, because unrelated runs use the
    same ones.
    """
    harmless: Sequence[str] = ()
    """Additional engine settings, variables and worker methods that do not affect blocks. A wrong entry causes wrong answers."""
    instance: str | None = None
    """The engine's name in router responses. The default is its address and serving port, such as `10.0.0.7:8000`."""
    tls_dir: str | None = None
    """Certificate directory, for a cluster with TLS."""

    config_name: ClassVar[str]
    """Name of the engine's option with these settings, for error messages."""

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Self:
        """Reads the settings from the engine's configuration.

        Raises:
            ConfigError: The address is missing, a key is unknown, or a value is invalid.
        """
        defaults = {field.name: field.default for field in fields(cls)}
        unknown_keys = sorted(options.keys() - defaults.keys())
        if unknown_keys:
            raise ConfigError(f"{cls.config_name} has the unknown keys {unknown_keys}; use {sorted(defaults)}")
        options = {name: cls._parse_text(name, value) for name, value in options.items()}
        for name, value in options.items():
            cls._check_value(name, value, defaults[name])

        addr = options.get("addr")
        if not addr:
            addr = split_list(os.environ.get("HEARTH_ADDR", ""))
        if not addr:
            raise ConfigError(f'{cls.config_name} has no "addr"; set it to the HOST:PORT of a Hearth node')
        return cls(**{**options, "addr": addr})

    @classmethod
    def _parse_text(cls, name: str, value: Any) -> Any:
        """Converts a size, a duration or a list that is written as for `hearth run`, such as `"4GiB"`, `"2s"` or `"a, b"`."""
        if name == "harmless" and isinstance(value, list) and all(type(each) is str for each in value):
            return split_list(",".join(value))
        if not isinstance(value, str):
            return value
        try:
            if name.endswith("_bytes"):
                return parse_size(value)
            if name.endswith("_ms"):
                return parse_ms(value)
        except ValueError as error:
            raise ConfigError(f"{name} in {cls.config_name} is {value!r}; {error}") from None
        return split_list(value) if name == "harmless" else value

    @classmethod
    def _check_value(cls, name: str, value: Any, default: Any) -> None:
        """Raises `ConfigError` if a setting's value is invalid. Most settings have the same type as their default."""
        # These tests use `type`, because `isinstance` would accept `true` as a number.
        needs_number = type(default) is int
        if needs_number and (type(value) is not int or value < 1):
            raise ConfigError(f"{name} in {cls.config_name} is {value!r}; use a whole number above 0")

        # The default of `instance` is `None`, which does not show its type.
        needs_string = type(default) is str or (name == "instance" and value is not None)
        if needs_string and type(value) is not str:
            raise ConfigError(f"{name} in {cls.config_name} is {value!r}; use a string")

        if name == "harmless":
            is_list_of_names = isinstance(value, list) and all(type(each) is str for each in value)
            if not is_list_of_names:
                raise ConfigError(f"{name} in {cls.config_name} is {value!r}; use a list of names")

        if name.endswith("_ms") and value > DEADLINE_MS_MAX:
            raise ConfigError(f"{name} in {cls.config_name} is {value}; use at most {DEADLINE_MS_MAX}")


@dataclass(frozen=True)
class DeviceSettings(EngineSettings):
    """Additional settings for adapters that transfer segments between a device and Hearth."""

    staging_bytes: int = 4 << 30
    """Maximum staging memory per worker for blocks in flight, allocated at engine startup. Loads take at most 512 MiB. Saves
    take half, which must hold a segment and a snapshot: 1.5 GiB for Olmo 3 on one GPU.
    """
    gpu_transport: str = "auto"
    """`auto` uses the GPU transport if the self-test passes at the start, and else the portable path. `portable` always
    lets a CPU and PyTorch copy the blocks."""
    ring_bytes: int = 256 << 20
    """GPU memory of each worker through which the GPU transport passes blocks. It must hold four segments."""
    segment_tokens: int = SEGMENT_TOKENS
    """Usual length of a segment. Shorter ones lose less where prompts branch, and need more metadata. Only engines
    with the same length share blocks."""

    def __post_init__(self) -> None:
        if self.gpu_transport not in ("auto", "portable"):
            raise ConfigError(f'gpu_transport in {self.config_name} is {self.gpu_transport!r}; use "auto" or "portable"')
