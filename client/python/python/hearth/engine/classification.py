"""The settings of an engine that are part of its layout: all of them, except those known to be harmless (INV-SAME).

Each adapter has a file `classification.toml` with the names of its engine's settings and environment variables:

    [[harmless]]   settings that change at most the rounding of a block, with the `reason`; omitted from the layout
    [[relevant]]   settings whose values are in the layout and in the log
    [[private]]    relevant settings that may contain a secret; only a digest of the value is used

A name may be a pattern of `fnmatch`. A setting that is in no list is treated like a private one.
"""

import dataclasses
import enum
import json
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from fnmatch import translate
from pathlib import Path, PurePath
from typing import Any

from .weights import digest_of

SHOWN_CHARACTERS_MAX = 100
"""A longer value is replaced by its digest."""
DEPTH_MAX = 16
"""Limit of the nesting of a value, which may refer to itself."""


class Classification:
    """The classes of the settings of one engine."""

    def __init__(self, file: Path, harmless: Sequence[str] = ()) -> None:
        """Reads a `classification.toml`. `harmless` are further names that the operator has declared harmless."""
        tables = tomllib.loads(file.read_text())
        names = {kind: [name for group in groups for name in group["names"]] for kind, groups in tables.items()}
        self._harmless = _any_of([*names["harmless"], *harmless])
        self._relevant = _any_of(names["relevant"])
        self._private = _any_of(names["private"])
        self._variables = [name for name in names["relevant"] + names["private"] if re.fullmatch("[A-Z0-9_]+", name)]

    def is_harmless(self, name: str) -> bool:
        """Returns whether engines that differ in a setting may share blocks."""
        return self._harmless.match(name) is not None

    def unclassified(self, names: Iterable[str]) -> list[str]:
        """Returns the names that are in no list."""
        lists = self._harmless, self._relevant, self._private
        return [name for name in names if not any(pattern.match(name) for pattern in lists)]

    def variables(self, environment: Mapping[str, str], *prefixes: str) -> dict[str, str]:
        """Returns the environment variables that have one of the engine's prefixes, or that the file names."""
        return {name: value for name, value in environment.items() if name.startswith(prefixes) or name in self._variables}

    def fields(self, config: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Returns the fields of nested dataclasses that are not harmless, with names such as `section.field`. A dictionary
        is returned without its harmless entries, whose names are `field.key`.
        """
        for field in dataclasses.fields(config):
            name = prefix + field.name
            if self.is_harmless(name):
                continue
            value = getattr(config, field.name, None)
            if dataclasses.is_dataclass(value) and not isinstance(value, type) and self.unclassified([name]):
                yield from self.fields(value, f"{name}.")
            elif isinstance(value, dict):
                yield name, {key: each for key, each in value.items() if not self.is_harmless(f"{name}.{key}")}
            else:
                yield name, value

    def traits(self, settings: Iterable[tuple[str, Any]]) -> dict[str, str]:
        """Returns the traits for the layout, sorted by name. Settings that are harmless or `None` are omitted."""
        traits = {}
        for name, value in settings:
            if value is not None and not self.is_harmless(name):
                plain = _plain(value, DEPTH_MAX)
                text = plain if isinstance(plain, str) else json.dumps(plain, sort_keys=True)
                is_shown = self._relevant.match(name) and not self._private.match(name)
                # A URL may contain a password or a token.
                is_shown = is_shown and len(text) <= SHOWN_CHARACTERS_MAX and "://" not in text
                traits[name] = text if is_shown else f"digest {digest_of(plain)}"
        return dict(sorted(traits.items()))


def _any_of(patterns: Sequence[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)) or "(?!)")


def _plain(value: Any, depth: int) -> Any:
    """Converts a value to one that JSON can represent. Different values stay different: at worst the result has the
    address of an object, and then differs in every process.
    """
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, type):
        return f"{value.__module__}.{value.__qualname__}"
    if not depth:
        return object.__repr__(value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, Mapping):
        return {str(key): _plain(each, depth - 1) for key, each in value.items()}
    if isinstance(value, Set):
        return sorted((_plain(each, depth - 1) for each in value), key=repr)
    if isinstance(value, Sequence):
        return [_plain(each, depth - 1) for each in value]
    if hasattr(value, "tolist"):
        # The `repr` of an array omits elements.
        return _plain(value.tolist(), depth - 1)
    if hasattr(value, "__dict__") and not callable(value):
        return [_plain(type(value), depth), _plain(vars(value), depth - 1)]
    return repr(value)
