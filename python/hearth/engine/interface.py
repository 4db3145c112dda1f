"""Protection against engine releases that are missing something an adapter needs (INV-HARMLESS, INV-SAME).

An adapter follows two rules, so that such an engine serves without the store and never shares blocks on a guess:

1. It reads the engine's names without a default, and within a `Guard`. The first error disables sharing.
2. Some changes raise no error: the engine no longer calls a method that the adapter overrides or wraps. The adapter checks
   these names at startup, along with those that it reads where no `Guard` is possible.
"""

import inspect
import logging
from collections.abc import Callable
from importlib import import_module
from types import TracebackType
from typing import Any

from ..errors import ConfigError
from .reports.causes import EngineProblem
from .reports.problem_reporter import ProblemReporter
from .reports.reporter import EngineReporter

log = logging.getLogger("hearth")


class InterfaceError(Exception):
    """This engine release is missing a name or parameter that an adapter needs."""


class UnsupportedError(Exception):
    """Hearth cannot serve this model with these settings or resources. Within a `Guard`, the engine serves without the store."""

    def __init__(self, cause: str, fix: str) -> None:
        super().__init__(f"{cause}; {fix}")
        self.problem = EngineProblem("off", cause, fix)


class Guard:
    """A context manager around an adapter's code, so that an adapter error does not terminate the engine.

    The guard suppresses exceptions: execution continues after the `with` block. It logs the first one, and reports it to the
    cluster (INV-VISIBLE). Only `ConfigError` is not suppressed, because it is a mistake in Hearth's own settings.
    """

    def __init__(self, engine: str, on_failure: Callable[[], None] | None = None, consequence: str | None = None) -> None:
        """Creates a guard, which may be entered any number of times.

        `engine` is the engine's package name, case-insensitive. `on_failure` runs after the first error. `consequence`
        completes the sentence "this engine ..." if the engine still uses the store after an error.
        """
        self.problem: EngineProblem | None = None
        """The description of the first error."""
        self._reporter: ProblemReporter | EngineReporter | None = None
        self._engine = engine
        self._on_failure = on_failure
        self._consequence = consequence

    @property
    def has_failed(self) -> bool:
        """Whether the guard has suppressed an error."""
        return self.problem is not None

    @property
    def topic(self) -> str:
        """The name under which the problem is reported."""
        return self._consequence or "adapter"

    def report_to(self, reporter: ProblemReporter | EngineReporter) -> None:
        """Passes the first error to `reporter`, whether it has occurred already or occurs later."""
        self._reporter = reporter
        self._report()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool:
        # The result is whether the error is suppressed.
        if not isinstance(error, Exception) or isinstance(error, ConfigError):
            return False
        if not self.has_failed:
            self.problem = self._describe(error)
            self._log(error, self.problem)
            self._report()
            if self._on_failure:
                self._on_failure()
        return True

    def _describe(self, error: Exception) -> EngineProblem:
        """Returns the cause and the fix for an error."""
        if isinstance(error, UnsupportedError):
            return error.problem
        # PyTorch and the driver have several types for this error.
        if isinstance(error, MemoryError) or "out of memory" in str(error):
            cause = "Hearth's adapter cannot allocate its buffers"
            fix = 'leave more memory free on the GPU and the host, or lower "ring_bytes" and "staging_bytes"'
        else:
            release = getattr(import_module(self._engine.lower()), "__version__", "of an unknown release")
            cause = f"Hearth's adapter does not work with {self._engine} {release}"
            fix = f"upgrade Hearth, or use a release of {self._engine} with which it is tested"
        cause += f", so this engine {self._consequence or 'serves without the store'}: {type(error).__name__}: {error}"
        return EngineProblem("sharing" if self._consequence else "off", cause, fix)

    def _log(self, error: Exception, problem: EngineProblem) -> None:
        if isinstance(error, UnsupportedError):
            log.warning("this engine serves without the store: %s", error)
            return
        # Other errors may also be bugs of the adapter, so they are logged with their stack.
        is_missing_name = isinstance(error, InterfaceError | ImportError)
        log.warning("%s; %s", problem.cause, problem.fix, exc_info=None if is_missing_name else error)

    def _report(self) -> None:
        if self._reporter and self.problem:
            self._reporter.set_problem(self.topic, self.problem)


def require_members(owner: type, *names: str) -> None:
    """Checks that a class has these attributes or fields.

    Raises:
        InterfaceError: One of them is missing.
    """
    for name in names:
        # A field without a default is only an annotation, which `hasattr` does not find.
        is_field = any(name in inspect.get_annotations(base) for base in owner.__mro__)
        if not is_field and not hasattr(owner, name):
            raise InterfaceError(f"{owner.__name__}.{name} is missing")


def require_parameters(name: str, original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Checks that `replacement` can be called in place of the engine's function `original`, by comparing parameter names.

    A replacement with `*args` or `**kwargs` may omit the last parameters. `name` is the function's name in the error.

    Raises:
        InterfaceError: The parameters differ.
    """
    needed_names = _named_parameters(replacement)
    engine_names = _named_parameters(original)
    accepts_more = len(needed_names) < len(inspect.signature(replacement).parameters)
    compared_names = engine_names[: len(needed_names)] if accepts_more else engine_names
    if compared_names != needed_names:
        raise InterfaceError(f"{name} has the parameters ({', '.join(engine_names)}) instead of ({', '.join(needed_names)})")


def require_overrides(adapter: type, *own_names: str) -> None:
    """Checks that the engine still has the methods that the class `adapter` means to override.

    If a release renames a method, the engine would never call the override, and no error would show that. So the constructor and
    each public member of `adapter`, except `own_names`, must exist in one of the engine's base classes, with matching parameters.
    No abstract method may remain.

    Raises:
        InterfaceError: A base class is missing a member, or has other parameters or another abstract method.
    """
    engine_bases = [base for base in adapter.__mro__ if not base.__module__.startswith("hearth.")]
    for name in vars(adapter):
        is_private = name.startswith("_") and name != "__init__"
        if is_private or name in own_names:
            continue
        owner = next((base for base in engine_bases if name in vars(base)), None)
        if owner is None:
            raise InterfaceError(f"{engine_bases[0].__name__}.{name} is missing")
        override = getattr(adapter, name)
        # Properties and constants have no parameters to compare.
        if inspect.isroutine(override):
            require_parameters(f"{owner.__name__}.{name}", getattr(owner, name), override)

    abstract_names = getattr(adapter, "__abstractmethods__", None)
    if abstract_names:
        raise InterfaceError(f"{engine_bases[0].__name__} has the unknown methods {', '.join(sorted(abstract_names))}")


def find_caller(kind: type) -> Any:
    """Returns the innermost instance of a class whose method is on the call stack; `None` if there is none."""
    frame = inspect.currentframe()
    while frame is not None:
        caller = frame.f_locals.get("self")
        if isinstance(caller, kind):
            return caller
        frame = frame.f_back
    return None


def _named_parameters(function: Callable[..., Any]) -> list[str]:
    """Returns the names of a function's parameters, without those that have `*` or `**`."""
    parameters = inspect.signature(function).parameters.values()
    return [each.name for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
