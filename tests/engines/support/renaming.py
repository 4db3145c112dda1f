"""Imitation of a release of an engine that has renamed something.

Renaming a name in the adapter's source has the same effect as renaming it in the engine's, and takes only milliseconds.
"""

import ast
import inspect
import re
import sys
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.machinery import SourceFileLoader
from logging import Logger
from pathlib import Path
from types import CodeType
from unittest.mock import patch

import hearth

PACKAGE = Path(hearth.__file__).parent
LIBRARIES = {*sys.stdlib_module_names, "np", "torch"}
PYTHON_CLASSES = bytes, ContextVar, deque, int, list, Logger, OrderedDict, Path, range, set, str
SUFFIX = "_of_earlier_releases"


@contextmanager
def renamed(engine: str, name: str) -> Iterator[None]:
    """Within the context, the package `hearth.<engine>` is imported again, and uses another name in place of `name`."""
    package = f"hearth.{engine}"
    get_code = SourceFileLoader.get_code

    def get_renamed_code(loader: SourceFileLoader, module: str) -> CodeType | None:
        # The substitutes need only what the engine's own classes need.
        if module.startswith(package) and not module.endswith((".no_connector", ".no_storage")):
            original = Path(loader.path).read_text()
            source = _rename(original, name)
            if source != original:
                return compile(source, loader.path, "exec")
        return get_code(loader, module)

    originals = _remove_modules(package)
    try:
        with patch.object(SourceFileLoader, "get_code", get_renamed_code), patch.dict(vars(hearth)):
            yield
    finally:
        _remove_modules(package)
        sys.modules.update(originals)


def _rename(source: str, name: str) -> str:
    """Renames the identifiers and the strings that equal `name`. Longer strings stay, because some are part of keys."""
    replacements = {name: name + SUFFIX, f'"{name}"': f'"{name}{SUFFIX}"'}
    return re.sub(rf'"[^"\n]*"|\b{name}\b', lambda found: replacements.get(found[0], found[0]), source)


def _remove_modules(package: str) -> dict:
    """Removes the modules of a package from `sys.modules`, and returns them by their names."""
    removed = {}
    for name in list(sys.modules):
        if name.startswith(package):
            removed[name] = sys.modules.pop(name)
    return removed


def syntax_of(files: Iterable[Path]) -> list[ast.AST]:
    """Returns all nodes of the syntax trees of some files."""
    return [node for file in files for node in ast.walk(ast.parse(file.read_text()))]


def imported_names(engine: str, files: Iterable[Path]) -> set[str]:
    """Returns the names that some files always import from an engine."""
    names = set()
    for file in files:
        for statement in ast.parse(file.read_text()).body:
            is_absolute_import = isinstance(statement, ast.ImportFrom) and statement.level == 0
            if is_absolute_import and statement.module.split(".")[0] == engine:
                names.update(alias.name for alias in statement.names)
    return names


def attribute_names(engine: str, files: Iterable[Path], other_owners: Iterable[object] = ()) -> set[str]:
    """Returns the attributes of an engine's classes that some files read, unless Hearth or Python has the same names."""
    attributes = [node for node in syntax_of(files) if isinstance(node, ast.Attribute)]
    read_names = {node.attr for node in attributes if ast.unparse(node.value).split(".")[0] not in LIBRARIES}

    other_names = _names_defined_by_hearth(engine)
    for owner in (*PYTHON_CLASSES, *other_owners):
        other_names.update(dir(owner))
    candidates = {name for name in read_names - other_names if not name.startswith("__")}
    return candidates & _members_of_classes(engine)


def _names_defined_by_hearth(engine: str) -> set[str]:
    """Returns the functions, fields and attributes that an adapter and the common modules define."""
    files = []
    for pattern in ("*.py", "*.pyi", "engine/**/*.py", f"{engine}/**/*.py"):
        files += PACKAGE.glob(pattern)

    names = set()
    for node in syntax_of(files):
        if isinstance(node, ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names.add(node.target.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            names.add(node.attr)
    return names


def _members_of_classes(engine: str) -> set[str]:
    """Returns the members of all classes in the imported modules of an engine, and the names that their constructors use."""
    classes = set()
    for name, module in list(sys.modules.items()):
        if name.startswith(f"{engine}."):
            classes.update(value for value in vars(module).values() if _is_class(value))

    members = set()
    for owner in classes:
        if owner.__module__.startswith(engine):
            members |= vars(owner).keys() | inspect.get_annotations(owner).keys()
            if inspect.isfunction(owner.__init__):
                members |= set(owner.__init__.__code__.co_names)
    return members


def _is_class(value: object) -> bool:
    # `isinstance` would resolve the lazy objects of an engine.
    return issubclass(type(value), type)


def probed_names(engine: str) -> set[str]:
    """Returns the names that an adapter reads with a default, or whose presence it tests."""
    names = set()
    for node in syntax_of(PACKAGE.glob(f"{engine}/**/*.py")):
        if isinstance(node, ast.Call) and (ast.unparse(node.func), len(node.args)) in (("getattr", 3), ("hasattr", 2)):
            names.add(ast.literal_eval(node.args[1]))
    return names
