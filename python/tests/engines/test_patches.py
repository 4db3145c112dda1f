"""The adapters reach into an engine only where the table of patches lists it, and the docs show that table."""

import ast
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import hearth
from hearth.engine.interface import InterfaceError
from hearth.patches import table
from hearth.patches.entry import Entry, Name, Reason
from hearth.patches.wrapping import Patch, Patches

PACKAGE = Path(hearth.__file__).parent
PAGE = Path(__file__).parents[3] / "docs/internals/adapters.md"
ENGINES = {"vllm": "vLLM", "sglang": "SGLang"}
NAMED_TUPLE_MEMBERS = {"_asdict", "_fields", "_replace"}


def entries_of(engine: str) -> dict[str, Entry]:
    return {name: entry for name, entry in vars(table).items() if name.startswith(engine.upper()) and isinstance(entry, Entry)}


def listed_members(engine: str) -> set[str]:
    return {name.member for entry in entries_of(engine).values() for name in (*entry.patches, *entry.names)}


def nodes_of(folder: Path) -> Iterator[ast.AST]:
    for file in folder.rglob("*.py"):
        yield from ast.walk(ast.parse(file.read_text()))


def is_on_self(node: ast.Attribute) -> bool:
    return isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")


def private_names(nodes: list[ast.AST]) -> set[str]:
    """Returns the names with a leading underscore that some code imports, or uses as an attribute or through a string."""
    names = set()
    for node in nodes:
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr", "Patch"):
            names.update(each.value for each in node.args[1:2] if isinstance(each, ast.Constant))
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def own_names() -> set[str]:
    """Returns the functions that Hearth defines, and the attributes that its classes set."""
    names = set(NAMED_TUPLE_MEMBERS)
    for node in nodes_of(PACKAGE):
        if isinstance(node, ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names.add(node.target.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_on_self(node):
            names.add(node.attr)
    return names


def replaced_members(nodes: list[ast.AST]) -> set[str]:
    """Returns the members of other objects to which some code assigns a function."""
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    members = set()
    for node in nodes:
        if not isinstance(node, ast.Assign):
            continue
        value = ast.unparse(node.value)
        is_new_function = value.startswith(("lambda", "partial(", "wraps(", "update_wrapper("))
        if is_new_function or (value in functions and isinstance(node.value, ast.Name)):
            members.update(each.attr for each in node.targets if isinstance(each, ast.Attribute) and not is_on_self(each))
    return members


@pytest.mark.parametrize("engine", ENGINES)
def test_the_table_lists_every_private_name(engine: str):
    assert private_names(list(nodes_of(PACKAGE / engine))) - own_names() - listed_members(engine) == set()


@pytest.mark.parametrize("engine", ENGINES)
def test_the_table_lists_every_function_that_is_replaced(engine: str):
    """`Patches` itself refuses a function that its entry does not list."""
    assert replaced_members(list(nodes_of(PACKAGE / engine))) - listed_members(engine) - own_names() == set()


@pytest.mark.parametrize("engine", ENGINES)
def test_the_adapter_checks_every_entry(engine: str):
    used = {node.id for node in nodes_of(PACKAGE / engine) if isinstance(node, ast.Name)}
    assert entries_of(engine).keys() - used == set()


def test_the_search_finds_unlisted_uses():
    source = """
def hook(): ...
Scheduler.schedule = hook
core.step = partial(hook, core.step)
scheduler._queue.pop(getattr(request, "_stage"))
"""
    nodes = list(ast.walk(ast.parse(source)))
    assert (replaced_members(nodes), private_names(nodes)) == ({"schedule", "step"}, {"_queue", "_stage"})


class Engine:
    def __init__(self) -> None:
        self._queue = []

    def first(self, tokens):
        return tokens

    def second(self, tokens):
        return tokens


def entry_with(*names: Name) -> Entry:
    patches = Name(f"{__name__}:Engine.first"), Name(f"{__name__}:Engine.second")
    return Entry(Reason.REPORTS, "A test.", patches, names)


def doubled(original, tokens):
    return 2 * original(tokens)


def test_patches_are_applied_once_and_can_be_removed():
    engine, entry = Engine(), entry_with(Name(f"{__name__}:Engine._queue"))
    Patches(entry, Patch(engine, "first", doubled))
    patches = Patches(entry, Patch(engine, "first", doubled))
    assert engine.first(1) == 2
    patches.remove()
    assert engine.first(1) == 1


def test_the_removal_of_a_patch_keeps_an_earlier_one():
    engine = Engine()
    earlier = Patches(entry_with(), Patch(engine, "first", doubled))
    Patches(entry_with(), Patch(engine, "first", lambda original, tokens: original(tokens) + 1)).remove()
    assert engine.first(1) == 2
    earlier.remove()
    assert vars(engine) == {"_queue": []}


@pytest.mark.parametrize(
    ("entry", "second_hook", "error"),
    [
        (entry_with(Name(f"{__name__}:Engine._stage")), doubled, "Engine._stage is missing"),
        (entry_with(Name("a_missing_module:Engine.first")), doubled, "Engine.first is missing"),
        (entry_with(), lambda original, blocks: blocks, "Engine.second has the parameters"),
    ],
)
def test_a_release_that_differs_gets_no_patch_of_the_entry(entry: Entry, second_hook, error: str):
    engine = Engine()
    with pytest.raises(InterfaceError, match=error):
        Patches(entry, Patch(engine, "first", doubled), Patch(engine, "second", second_hook))
    assert vars(engine) == {"_queue": []}


def test_a_name_of_other_releases_is_not_required():
    entry_with(Name(f"{__name__}:Engine._stage", "later ones", only_with=f"{__name__}:Engine._stages")).check()
    entry_with(Name(f"{__name__}:Engine._stage", "earlier ones", only_without=f"{__name__}:Engine._queue")).check()


def test_an_unlisted_patch_is_refused():
    with pytest.raises(AssertionError, match="does not list third"):
        Patches(entry_with(), Patch(SimpleNamespace(third=Engine().first), "third", doubled))


def cell_of(names: tuple[Name, ...]) -> str:
    return ", ".join(f"`{name.label}`" + ("" if name.releases == "all" else f" ({name.releases})") for name in names)


def table_of(engine: str) -> str:
    rows = [f"| reason | purpose in {ENGINES[engine]} | patches | other names |", "|---|---|---|---|"]
    for entry in entries_of(engine).values():
        rows.append(f"| {entry.reason.value} | {entry.purpose} | {cell_of(entry.patches)} | {cell_of(entry.names)} |")
    return "\n".join(rows)


def test_the_docs_show_the_table():
    start, end = "<!-- table of patches -->\n", "\n<!-- end of the table -->"
    before, _, rest = PAGE.read_text().partition(start)
    page = before + start + "\n\n".join(map(table_of, ENGINES)) + end + rest.partition(end)[2]
    if os.environ.get("HEARTH_WRITE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run `HEARTH_WRITE_DOCS=1 make test SUITE=python PYTEST_FLAGS='-k patches'`"
