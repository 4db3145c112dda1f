"""The only code that replaces engine functions."""

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, NamedTuple

from ..engine.interface import require_parameters
from .entry import Entry

HOOK = "_hearth_hook"
"""The attribute in which a wrapper has its hook."""


class Patch(NamedTuple):
    """A function on a module, class or object, and the hook that is called in its place."""

    owner: Any
    name: str
    hook: Callable[..., Any]
    """It gets the original function, followed by the arguments of the call."""


class Patches:
    """The applied patches for one table entry."""

    def __init__(self, entry: Entry, *patches: Patch) -> None:
        """Applies all patches or none. A patch that is already in place is skipped, because engines load plug-ins repeatedly.

        Raises:
            InterfaceError: This release is missing a name in the entry, or a function's parameters differ from its hook's.
        """
        entry.check()
        labels = {name.member: name.label for name in entry.patches}
        wrappers = []
        for owner, name, hook in patches:
            assert name in labels, f"the table of patches does not list {name}"
            original = getattr(owner, name)
            if getattr(original, HOOK, None) != hook:
                require_parameters(labels[name], original, partial(hook, original))
                wrappers.append((owner, name, _wrap(original, hook)))

        # Object attributes that the wrappers hide, such as another entry's patches.
        self._hidden = {wrapper: vars(owner)[name] for owner, name, wrapper in wrappers if name in vars(owner)}
        for owner, name, wrapper in wrappers:
            setattr(owner, name, wrapper)
        self._patches = patches

    def remove(self) -> None:
        """Removes the patches on objects, which would keep the engine's memory allocated. Classes and modules keep theirs."""
        for owner, name, _ in self._patches:
            if not inspect.isclass(owner) and not inspect.ismodule(owner):
                wrapper = vars(owner).pop(name, None)
                if wrapper in self._hidden:
                    setattr(owner, name, self._hidden[wrapper])
        self._patches = ()
        self._hidden = {}


def _wrap(original: Callable[..., Any], hook: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that has the name and the signature of `original`, and calls `hook`."""

    @wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs)

    setattr(wrapper, HOOK, hook)
    return wrapper
