"""Detection of import cycles in a Rust crate or a Python package, for `style.py`.

The rule: modules with the same parent do not import each other, directly or through others. It holds at every depth.

- A folder is one module. An import by a file in `a/` from a file in `b/` is an import of `b` by `a`.
- An import counts for the module that defines the name. Importing the name from a parent that exports it again hides
  nothing.
- A parent and its own children may import each other, because they are one unit: the parent defines a type, and
  children add `impl` blocks to it, which is how Rust divides a large type into files.

Python imports in functions and under `TYPE_CHECKING` count too. Method calls and glob imports are not followed.
`python3 -m doctest scripts/import_cycles.py` runs the examples.
"""

import ast
import re
from collections import defaultdict
from dataclasses import dataclass, field


@dataclass
class Module:
    """The imports of one file. A path is a tuple of names that begins at the root of the crate or package."""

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
    modules = defaultdict(Module)
    for file, text in sources.items():
        name = tuple(re.sub(r"((^|/)(lib|main|mod|__init__))?\.\w+$", "", file).split("/"))
        name = name if name != ("",) else ()
        for length in range(len(name) + 1):
            modules.setdefault(name[:length], Module())
        if file.endswith(".rs"):
            read_rust(text, name, modules[name])
        else:
            read_python(text, tuple(file.split("/")[:-1]), modules[name])

    imported = defaultdict(set)
    for name, module in modules.items():
        for path in module.paths:
            target = defining_module(path, modules)
            # The first difference is between two siblings. A module and its ancestor have none.
            for depth, (own, other) in enumerate(zip(name, target, strict=False), start=1):
                if own != other:
                    imported["/".join(name[:depth])].add("/".join(target[:depth]))
                    break

    reached = {name: reachable(name, imported) for name in imported}
    cycles = {frozenset(other for other in reached[name] if name in reached.get(other, ())) for name in reached}
    return sorted(sorted(cycle) for cycle in cycles if cycle)


def defining_module(path, modules, followed=()):
    """Returns the module that defines the item at `path`. `followed` has the aliases that led to this path."""
    module = ()
    for name in path:
        item = (*module, name)
        if item in modules:
            module = item
        elif name in modules[module].aliases and item not in followed:
            rest = path[len(item) :]
            return defining_module(modules[module].aliases[name] + rest, modules, (*followed, item))
        else:
            break
    return module


def reachable(start, imported):
    """Returns the modules that `start` imports, directly or through others."""
    found, pending = set(), [start]
    while pending:
        new = imported.get(pending.pop(), set()) - found
        found |= new
        pending += new
    return found


# The slashes of a URL in a string do not begin a comment.
RUST_COMMENT = re.compile(r"(?<!:)//.*")
RUST_USE = re.compile(r"\buse\s+([\w\s:{},*]+);")
RUST_PATH = re.compile(r"\b\w+(?:::\w+)+")
RUST_INLINE_MODULE = re.compile(r"^(?:pub\S* )?mod \w+ \{$.*?^\}", re.M | re.S)
RUST_INNERMOST_GROUP = re.compile(r"((?:\w+::)*)\{([^{}]*)\}")


def read_rust(text, name, module):
    """Adds the imports and the qualified paths of a Rust file to `module`, whose own path is `name`."""
    text = RUST_COMMENT.sub("", text)
    text = RUST_INLINE_MODULE.sub(lambda inline: re.sub(r"(?<!::)\bsuper::", "self::", inline[0]), text)
    for tree in RUST_USE.findall(text):
        while RUST_INNERMOST_GROUP.search(tree):
            tree = RUST_INNERMOST_GROUP.sub(expand_group, tree)
        for item in filter(None, map(str.split, tree.split(","))):
            path = absolute_rust_path(item[0], name)
            module.paths.append(path)
            if path:
                module.aliases[item[-1] if "as" in item else path[-1]] = path
    module.paths += [absolute_rust_path(path, name) for path in RUST_PATH.findall(RUST_USE.sub("", text))]


def expand_group(group):
    """Returns `a::b,a::c` for `a::{b, c}`."""
    return ",".join(group[1] + item.strip() for item in group[2].split(",") if item.strip())


def absolute_rust_path(written, module_name):
    """Returns the path from the crate's root. A path into another crate becomes an unknown item of the module itself."""
    path = module_name
    for name in written.split("::"):
        path = {"crate": (), "super": path[:-1], "self": path}.get(name, (*path, name))
    return path


PYTHON_PACKAGE = "hearth"


def read_python(text, folder, module):
    """Adds the imports of a Python file to `module`. `folder` is the path of the package that contains the file."""
    for node in ast.walk(ast.parse(text)):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        start = []
        if isinstance(node, ast.ImportFrom):
            start = [PYTHON_PACKAGE, *folder[: len(folder) + 1 - node.level]] if node.level else []
            start += node.module.split(".") if node.module else []
        for alias in node.names:
            package, *path = start + alias.name.split(".")
            if package == PYTHON_PACKAGE:
                module.paths.append(tuple(path))
                module.aliases[alias.asname or alias.name] = tuple(path)
