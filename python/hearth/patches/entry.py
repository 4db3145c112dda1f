"""Patch table entries, and their validation against the installed engine release."""

import dis
import inspect
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pkgutil import resolve_name

from ..engine.interface import InterfaceError


class Reason(Enum):
    """The reasons for which an adapter may reach into an engine. Speed is not one."""

    CORRECT_OUTPUT = "correct output"
    CONTROL_CALLS = "control calls"
    PROMISED_REUSE = "promised reuse"
    GPU_RESERVATION = "GPU reservation"
    REPORTS = "reports"


@dataclass(frozen=True)
class Name:
    """A member of an engine module or class."""

    path: str
    """`module:member` or `module:Class.member`. The member may be an attribute that the constructor sets."""
    releases: str = "all"
    """The releases that need the name, for readers. A nightly build's version does not identify its code, so the check uses
    the two fields below.
    """
    only_with: str | None = None
    """The path of a name that exactly those releases have."""
    only_without: str | None = None
    """The path of a name that is missing from exactly those releases, such as the public hook that replaces a patch."""

    @property
    def member(self) -> str:
        """The last part of the path."""
        return _split(self.path)[1]

    @property
    def label(self) -> str:
        """The path without its module."""
        return self.path.partition(":")[2]

    def is_needed(self) -> bool:
        """Returns whether the adapter uses this name in the installed release."""
        if self.only_with is not None and not exists(self.only_with):
            return False
        return self.only_without is None or not exists(self.only_without)


@dataclass(frozen=True)
class Entry:
    """The patches and the private names that serve one purpose. An adapter uses all of them or none."""

    reason: Reason
    purpose: str
    patches: tuple[Name, ...] = ()
    """The functions that the adapter wraps."""
    names: tuple[Name, ...] = ()
    """The other names that it uses."""

    def check(self) -> None:
        """Checks the installed release. An adapter calls this when it starts, before it changes anything.

        Raises:
            InterfaceError: A name is missing.
        """
        for name in (*self.patches, *self.names):
            if name.is_needed() and not exists(name.path):
                raise InterfaceError(f"{name.label} is missing")


def exists(path: str) -> bool:
    """Returns whether the installed release has the name with this `Name.path`. Imports its module."""
    owner_path, member = _split(path)
    try:
        owner = resolve_name(owner_path)
    except (ImportError, AttributeError):
        return False
    if hasattr(owner, member):
        return True
    return isinstance(owner, type) and any(member in _instance_attributes(base) for base in owner.__mro__)


def _split(path: str) -> tuple[str, str]:
    """Returns the path of a name's module or class, and the name itself."""
    module, _, qualified_name = path.partition(":")
    class_name, _, member = qualified_name.rpartition(".")
    return f"{module}:{class_name}", member


@cache
def _instance_attributes(owner: type) -> set[str]:
    """Returns the fields of a class, and the attributes that its own methods set."""
    methods = [inspect.unwrap(member) for member in vars(owner).values() if inspect.isfunction(member)]
    instructions = (instruction for method in methods for instruction in dis.get_instructions(method))
    return set(inspect.get_annotations(owner)) | {each.argval for each in instructions if each.opname == "STORE_ATTR"}
