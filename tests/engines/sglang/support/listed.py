"""The entries for SGLang in the table of patches, and the patches that are in place."""

import inspect
from collections.abc import Callable, Iterable
from pkgutil import resolve_name
from typing import Any

from hearth.patches import table
from hearth.patches.entry import Entry, Name, exists
from hearth.patches.wrapping import HOOK

ENTRIES = [entry for name, entry in vars(table).items() if name.startswith("SGLANG_") and isinstance(entry, Entry)]
ENTRIES.remove(table.SGLANG_DYNAMO_LOOPBACK)
"""The environment has no Dynamo."""


def names_in(entries: Iterable[Entry]) -> list[Name]:
    """Returns the patches and the other names that these entries need in the installed release."""
    return [name for entry in entries for name in (*entry.patches, *entry.names) if name.is_needed()]


def patched_functions() -> list[tuple[type, str]]:
    """Returns the class and the name of each function that the adapter may wrap in the installed release."""
    patches = [name for entry in ENTRIES for name in entry.patches if exists(name.path)]
    return [(resolve_name(name.path.rpartition(".")[0]), name.member) for name in patches]


def is_patched(owner: Any, name: str) -> bool:
    return hasattr(getattr(owner, name), HOOK)


def without_patches(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns SGLang's own function, which may have decorators of its own."""
    return inspect.unwrap(function, stop=lambda each: not hasattr(each, HOOK))
