"""Import cycle detection for a Rust crate or a Python package, for `style.py`.

The rule: modules with the same parent do not import each other, directly or through others. It holds at every depth.

- A directory is one module. An import by a file in `a/` from a file in `b/` is an import of `b` by `a`.
- An import counts for the module that defines the name. Importing the name from a parent that re-exports it hides nothing.
- A parent and its own children may import each other, because they are one unit: the parent defines a type, and
  children add `impl` blocks to it, which is how Rust divides a large type into files.

Python imports in functions and under `TYPE_CHECKING` count too. Method calls and glob imports are not followed.
`python3 -m doctest scripts/lint/import_cycles.py` runs the examples.
"""

import ast
import re
from collections import defaultdict
from dataclasses import dataclass, field


@dataclass
class Module:
    """One file's imports. A path is a tuple of names that starts at the crate or package root."""

    paths: list = field(default_factory=list)
    # The path of each name that other modules can import from this one although it is defined elsewhere.
    aliases: dict = field(default_factory=dict)


def find_cycles(sources):
    """Returns each set of modules that import each other, as a sorted list.

    `sources` has the text of each file by its path in the folder `src` of a crate, or in the folder of a package.

    Siblings at any depth, with any kind of path:

    >>> find_cycles({"a/x.rs": "use super::y::Y;", "a/y.rs": "fn f() { crate::a::x::g() }"})
    [['a/x', 'a/y']]
    >>> find_cycles({"a.rs": "use crate::{b::{self, B}, Error};", "b/x.rs": "use super::super::c;", "c.rs": "use crate::a;"})
    [['a', 'b', 'c']]
    >>> find_cycles({"a.rs": 'fn f() { g("http://host", crate::b::B) }', "b.rs": "use crate::a::f;"})
    [['a', 'b']]

    Names that a parent exports again, also under another name:

    >>> find_cycles({"a/mod.rs": "pub use self::x::X; use y::Y as Z;", "a/x.rs": "use super::Z;", "a/y.rs": "use crate::a::X;"})
    [['a/x', 'a/y']]

    No cycle: a parent and its children, a comment, and `super` in an inline module.

    >>> find_cycles({"mod.rs": "use x::X; struct P;", "x.rs": "use super::{P, y};", "y.rs": "use super::P; // super::x"})
    []
    >>> find_cycles({"x.rs": "use super::y;", "y.rs": "mod inner {\\n    use super::x;\\n}"})
    []

    Python:

    >>> find_cycles({"__init__.py": "from .x import X", "x.py": "from .p import y", "p/y.py": "def f(): from .. import X"})
    [['p', 'x']]
    >>> find_cycles({"p/x.py": "import hearth.p.y", "p/y.pyi": "from hearth.p.x import X", "z.py": "import p.x"})
    [['p/x', 'p/y']]
    """
    modules = read_modules(sources)
    imported = imports_between_siblings(modules)
    reached = {name: reachable(name, imported) for name in imported}

    cycles = set()
    for name in reached:
        # A module is in a cycle with those that it reaches and that reach it.
        cycle = frozenset(other for other in reached[name] if name in reached.get(other, ()))
        if cycle:
            cycles.add(cycle)
    return sorted(sorted(cycle) for cycle in cycles)


def read_modules(sources):
    """Returns a `Module` for each file and each directory in `sources`, keyed by path."""
    modules = defaultdict(Module)
    for file, text in sources.items():
        name = module_path(file)
        # A directory is a module even if it has no file of its own.
        for length in range(len(name) + 1):
            modules.setdefault(name[:length], Module())
        if file.endswith(".rs"):
            read_rust(text, name, modules[name])
        else:
            folder = tuple(file.split("/")[:-1])
            read_python(text, folder, modules[name])
    return modules


def module_path(file):
    """Returns the path of the module that a file defines.

    >>> module_path("a/x.rs"), module_path("a/mod.rs"), module_path("__init__.py")
    (('a', 'x'), ('a',), ())
    """
    *folder, file_name = file.split("/")
    stem, _, _extension = file_name.rpartition(".")
    if stem in ("lib", "main", "mod", "__init__"):
        return tuple(folder)
    return (*folder, stem)


def imports_between_siblings(modules):
    """Returns the siblings that each module imports, by itself or in its children. Names have the form `a/x`."""
    imported = defaultdict(set)
    for name, module in modules.items():
        for path in module.paths:
            target = defining_module(path, modules)
            # The first difference is between two siblings. A module and its ancestor have none.
            for depth in range(1, min(len(name), len(target)) + 1):
                importer = "/".join(name[:depth])
                sibling = "/".join(target[:depth])
                if importer != sibling:
                    imported[importer].add(sibling)
                    break
    return imported


def defining_module(path, modules, followed=()):
    """Returns the module that defines the item at `path`. `followed` has the aliases that led to this path."""
    module = ()
    for name in path:
        item = (*module, name)
        aliases = modules[module].aliases
        if item in modules:
            module = item
        elif name in aliases and item not in followed:
            original_path = aliases[name] + path[len(item) :]
            return defining_module(original_path, modules, (*followed, item))
        else:
            break
    return module


def reachable(start, imported):
    """Returns the modules that `start` imports, directly or through others."""
    reached = set()
    pending = [start]
    while pending:
        importer = pending.pop()
        for name in imported.get(importer, ()):
            if name not in reached:
                reached.add(name)
                pending.append(name)
    return reached


# The slashes in a URL string do not start a comment.
RUST_COMMENT = re.compile(r"(?<!:)//.*")
RUST_USE = re.compile(r"\buse\s+([\w\s:{},*]+);")
RUST_PATH = re.compile(r"\b\w+(?:::\w+)+")
RUST_INLINE_MODULE = re.compile(r"^(?:pub\S* )?mod \w+ \{$.*?^\}", re.M | re.S)
RUST_INNERMOST_GROUP = re.compile(r"((?:\w+::)*)\{([^{}]*)\}")


def read_rust(text, name, module):
    """Adds the imports and the qualified paths of a Rust file to `module`, whose own path is `name`."""
    text = RUST_COMMENT.sub("", text)
    text = RUST_INLINE_MODULE.sub(resolve_inline_super, text)

    for tree in RUST_USE.findall(text):
        for item in flatten_use_tree(tree):
            # An item is `a::b` or `a::b as c`.
            words = item.split()
            path = absolute_rust_path(words[0], name)
            module.paths.append(path)
            if path:
                local_name = words[-1] if "as" in words else path[-1]
                module.aliases[local_name] = path

    code = RUST_USE.sub("", text)
    for written in RUST_PATH.findall(code):
        module.paths.append(absolute_rust_path(written, name))


def resolve_inline_super(inline_module):
    """Returns the text of an inline module with `self::` for each leading `super::`, which there means the file's module."""
    return re.sub(r"(?<!::)\bsuper::", "self::", inline_module[0])


def flatten_use_tree(tree):
    """Returns the items of a `use` declaration, each with its whole path.

    >>> flatten_use_tree("a::{b::{c, d as e}, f,}")
    ['a::b::c', 'a::b::d as e', 'a::f']
    """
    while RUST_INNERMOST_GROUP.search(tree):
        tree = RUST_INNERMOST_GROUP.sub(expand_group, tree)
    return split_items(tree)


def expand_group(group):
    """Returns `a::b,a::c` for `a::{b, c}`."""
    prefix, items = group.groups()
    return ",".join(prefix + item for item in split_items(items))


def split_items(text):
    """Splits a list at its commas. A trailing comma adds no item."""
    items = [item.strip() for item in text.split(",")]
    return [item for item in items if item]


def absolute_rust_path(written, module_name):
    """Returns the path from the crate's root. A path into another crate becomes an unknown item of the module itself."""
    path = module_name
    for name in written.split("::"):
        if name == "crate":
            path = ()
        elif name == "super":
            path = path[:-1]
        elif name != "self":
            path = (*path, name)
    return path


PYTHON_PACKAGE = "hearth"


def read_python(text, folder, module):
    """Adds a Python file's imports to `module`. `folder` is the path of the package that contains the file."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            origin = []
        elif isinstance(node, ast.ImportFrom):
            origin = absolute_python_origin(node, folder)
        else:
            continue

        for alias in node.names:
            package, *path = origin + alias.name.split(".")
            if package == PYTHON_PACKAGE:
                module.paths.append(tuple(path))
                module.aliases[alias.asname or alias.name] = tuple(path)


def absolute_python_origin(node, folder):
    """Returns the full name of `x` in `from x import y`, as a list. A relative name starts at the package `folder`."""
    origin = []
    if node.level > 0:
        # The first dot means the directory itself, and each further dot goes up one level.
        levels_up = node.level - 1
        origin = [PYTHON_PACKAGE, *folder[: len(folder) - levels_up]]
    if node.module:
        origin += node.module.split(".")
    return origin
