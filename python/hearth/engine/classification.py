"""The engine settings that go into a layout: all except those known to be harmless (INV-SAME).

Each adapter has a `classification.toml` file that lists its engine's settings and environment variables:

    [[harmless]]   settings that change at most the rounding of a block, with the `reason`; omitted from the layout
    [[relevant]]   settings whose values are in the layout and in the log
    [[private]]    relevant settings that may contain a secret; only a digest of the value is used

A name may be an `fnmatch` pattern. A setting that is in no list is treated like a private one.
"""

import dataclasses
import enum
import hashlib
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
FILE_BYTES_MAX = 64 << 20
"""Maximum size of a file whose content is part of a setting. Reading it delays engine startup."""
DEPTH_MAX = 16
"""Maximum nesting depth, because a value may refer to itself."""


class Classification:
    """Classifies an engine's settings as harmless, relevant or private, and converts them to layout traits."""

    def __init__(self, file: Path, harmless: Sequence[str] = ()) -> None:
        """Reads a `classification.toml`. `harmless` are further names that the operator has declared harmless."""
        tables = tomllib.loads(file.read_text())
        relevant = _names_in(tables["relevant"])
        private = _names_in(tables["private"])
        self._harmless = _any_of([*_names_in(tables["harmless"]), *harmless])
        self._relevant = _any_of(relevant)
        self._private = _any_of(private)
        # Names in capitals are those of environment variables.
        self._variables = [name for name in relevant + private if re.fullmatch("[A-Z0-9_]+", name)]

    def is_harmless(self, name: str) -> bool:
        """Returns whether engines that differ in a setting may share blocks."""
        return self._harmless.match(name) is not None

    def unclassified(self, names: Iterable[str]) -> list[str]:
        """Returns the names of settings that are neither harmless, relevant nor private."""
        return [name for name in names if not self._is_classified(name)]

    def variables(self, environment: Mapping[str, str], *prefixes: str) -> dict[str, str]:
        """Returns the environment variables that have one of the engine's prefixes, or that `classification.toml` lists as
        relevant or private.
        """
        return {name: value for name, value in environment.items() if name.startswith(prefixes) or name in self._variables}

    def fields(self, config: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
        """Yields the name and the value of each setting in the dataclass `config`, except the harmless ones.

        A nested dataclass is expanded into names such as `section.field`, unless it is classified as a whole. A dictionary is
        yielded as one value without its harmless entries, which are classified under the names `field.key`.
        """
        for field in dataclasses.fields(config):
            name = prefix + field.name
            if self.is_harmless(name):
                continue
            # A field that the constructor does not set may be missing.
            value = getattr(config, field.name, None)
            # `is_dataclass` is true for the class of a dataclass too.
            is_section = dataclasses.is_dataclass(value) and not isinstance(value, type)
            if is_section and not self._is_classified(name):
                yield from self.fields(value, f"{name}.")
            elif isinstance(value, dict):
                yield name, {key: each for key, each in value.items() if not self.is_harmless(f"{name}.{key}")}
            else:
                yield name, value

    def traits(self, settings: Iterable[tuple[str, Any]]) -> dict[str, str]:
        """Converts (name, value) setting pairs to traits, the strings that become part of the layout.

        The result is sorted by name. Settings that are harmless or `None` are omitted. A file path is followed by the file's
        content digest.
        """
        traits = {}
        for name, value in settings:
            if value is not None and not self.is_harmless(name):
                traits[name] = self._trait_text(name, value) + _describe_file(value)
        return dict(sorted(traits.items()))

    def _is_classified(self, name: str) -> bool:
        return any(pattern.match(name) for pattern in (self._harmless, self._relevant, self._private))

    def _trait_text(self, name: str, value: Any) -> str:
        """Returns the value of a setting as text, or its digest if the value is long or may contain a secret."""
        plain = _plain(value, DEPTH_MAX)
        text = plain if isinstance(plain, str) else json.dumps(plain, sort_keys=True)
        # A name may match patterns of both classes, and is then private. So is a name that matches neither.
        is_public = self._relevant.match(name) and not self._private.match(name)
        # A URL may contain a password or a token.
        has_url = "://" in text
        if is_public and not has_url and len(text) <= SHOWN_CHARACTERS_MAX:
            return text
        return f"digest {digest_of(plain)}"


def _describe_file(value: Any) -> str:
    """Returns a text with the digest of the file that a setting names; empty if it names none, or a large one."""
    # A word such as `auto` is not a path, even if the working directory has such a file.
    if not isinstance(value, str | PurePath) or not re.search("[./]", str(value)):
        return ""
    try:
        path = Path(value)
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            return ""
        return f" with content {hashlib.sha256(path.read_bytes()).hexdigest()[:32]}"
    except OSError:
        # The engine cannot read it either.
        return ""


def _names_in(groups: list[dict[str, Any]]) -> list[str]:
    """Returns the names in all groups of one `classification.toml` class."""
    return [name for group in groups for name in group["names"]]


def _any_of(patterns: Sequence[str]) -> re.Pattern[str]:
    """Returns a regular expression that matches a name if any of the `fnmatch` patterns does."""
    if not patterns:
        # An empty expression would match every name. This one matches none.
        return re.compile("(?!)")
    return re.compile("|".join(translate(pattern) for pattern in patterns))


def _plain(value: Any, depth: int) -> Any:
    """Converts a setting's value to a JSON-compatible value, nested at most `depth` levels deep.

    Different values stay different, so that engines never share blocks by mistake. At worst the result contains an object's
    address, and then differs in every process.
    """
    # This test is first, because the member of an enum may also be an `int` or a `str`.
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, type):
        return f"{value.__module__}.{value.__qualname__}"
    # The value may refer to itself. This text has its address, so the engine shares no blocks rather than wrong ones.
    if depth == 0:
        return object.__repr__(value)
    if isinstance(value, PurePath):
        return str(value)
    return _plain_container(value, depth)


def _plain_container(value: Any, depth: int) -> Any:
    """Converts the members of a collection or object with `_plain`. A value without members becomes its `repr`."""
    if isinstance(value, Mapping):
        return {str(key): _plain(each, depth - 1) for key, each in value.items()}
    if isinstance(value, Set):
        # The order of a set differs between processes.
        return sorted((_plain(each, depth - 1) for each in value), key=repr)
    if isinstance(value, Sequence):
        return [_plain(each, depth - 1) for each in value]
    if hasattr(value, "tolist"):
        # The `repr` of an array omits elements.
        return _plain(value.tolist(), depth - 1)
    # The attributes of a function do not describe its behaviour, so different functions would look equal.
    if hasattr(value, "__dict__") and not callable(value):
        return [_plain(type(value), depth), _plain(vars(value), depth - 1)]
    return repr(value)
