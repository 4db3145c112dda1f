#!/usr/bin/env python3
"""Checks the style rules that clippy and ruff cannot check, in the files that git tracks.

Prints one line for each violation. The exit status is 1 if there are any.
"""

import posixpath
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from import_cycles import find_cycles

ROOT = Path(__file__).resolve().parents[2]

# Each file's text, keyed by its path from the repository root.
Files = dict[str, str]

SOURCE_EXTENSIONS = (".rs", ".c", ".h", ".proto", ".py", ".pyi", ".sh", ".js")
FOLDER_ENTRIES_MAX = 12

# Words that this project used in a sense of its own, and the usual terms. They are found in text and in identifiers, in
# any case, also with an "s" at the end. Words that have an ordinary technical meaning too (room, way, line, claim) are
# banned only in phrases that exclude it.
BANNED = [
    ("ask ahead", "prefetch"),
    ("bag", "bucket"),
    ("bell", "notifier"),
    ("calm", "stabilization period, idle"),
    ("departure", "eviction record, node removal"),
    ("door", "listener, acceptor"),
    ("former life|former lives", "previous run"),
    ("freight", "transfer size"),
    ("greeting|greet|greeted", "handshake"),
    ("heard|hear|unheard", "received, observed"),
    ("in vain", "without result"),
    ("intake", "admission"),
    ("is away|are away|was away|were away", "offline"),
    ("judge|judged|judging", "verify, evaluate"),
    ("let go|lets go", "release, evict, drop"),
    ("loan|lend|lending|lent", "lease"),
    ("mend|mended|mending", "fix, repair"),
    ("mover", "transport"),
    ("mutant|known bug", "planted bug"),
    ("news", "event"),
    ("nobody|somebody|anybody|everybody|whoever", "the component's name: no node, another client, the caller"),
    ("outbox", "staging buffer"),
    ("patience", "timeout, deadline"),
    ("room for|no room|is room|has room|have room", "free space, capacity"),
    ("said", "reported, returned"),
    ("see the module", "a sentence about the item itself"),
    ("so many|so much", "the number's name and unit"),
    ("start anew|starts anew|started anew|begin anew|begins anew|began anew", "restart"),
    ("sum up|sums up|summed up", "checksum (bytes), add (numbers)"),
    ("told|tells|untold", "notify, report"),
    ("under way|on its way|on their way", "in flight"),
    ("vitals", "health"),
]

# Files in which banned words are allowed.
WORDS_EXEMPT = (
    # Records of measurements.
    "bench/results/",
    # The format of stored histories has a field `said`.
    "chaos/src/linearizability/history.rs",
    # The ZMTP specification calls its handshake a greeting.
    "server/service-common/src/zmtp.rs",
    # The list above.
    "scripts/lint/style.py",
)


@dataclass(frozen=True, order=True)
class Violation:
    """A rule violation. The message explains how to fix it."""

    path: str
    line: int
    message: str


def main():
    files = read_tracked_files()
    rules = [
        banned_words,
        dependent_docstrings,
        compressed_statements,
        planted_bugs_in_logic,
        duplicate_types,
        crowded_folders,
        import_cycles,
        upward_dependencies,
        broken_links,
        missing_paths,
    ]
    violations = []
    for rule in rules:
        violations.extend(rule(files))

    for violation in sorted(violations):
        print(f"{violation.path}:{violation.line}: {violation.message}")
    if violations:
        sys.exit(1)
    print("style: no violations")


def read_tracked_files() -> Files:
    listing = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    files = {}
    for path in sorted(listing.split("\0")):
        if (ROOT / path).is_file():
            files[path] = (ROOT / path).read_text(errors="replace")
    return files


# Wording


def banned_words(files: Files) -> Iterator[Violation]:
    """Finds the words of BANNED in text and in identifiers."""
    usual_terms = {}
    for forms, usual_term in BANNED:
        for form in forms.split("|"):
            usual_terms[form] = usual_term
    # The words of a phrase may be joined by underscores, or continue on the next line of a comment.
    alternatives = "|".join(usual_terms).replace(" ", r"[\s_/!#*]+")
    banned = re.compile(rf"(?<![a-z])({alternatives})s?(?![a-z])")

    for path, text in files.items():
        if path.startswith(WORDS_EXEMPT) or not path.endswith((*SOURCE_EXTENSIONS, ".md", ".toml", ".mk", "Makefile")):
            continue
        prose = without_code_blocks(text) if path.endswith(".md") else text
        # Splits names in camel case into words.
        words = re.sub("([a-z0-9])([A-Z])", r"\1_\2", prose).lower()
        for match in banned.finditer(words):
            form = " ".join(re.findall("[a-z]+", match[1]))
            yield Violation(path, line_of(match), f'"{form}" is not a usual term; write {usual_terms[form]}')


DEPENDENT_DOCSTRING = re.compile(r'(///|""") ?The same\b')


def dependent_docstrings(files: Files) -> Iterator[Violation]:
    """Finds docstrings that refer to the previous item."""
    for path, text in files.items():
        if not path.endswith(SOURCE_EXTENSIONS):
            continue
        for match in DEPENDENT_DOCSTRING.finditer(text):
            yield Violation(path, line_of(match), "a docstring is read alone; name what it is the same as")


# Code

# `let (a, b) = (x, y);`
TUPLE_ASSIGNMENT = re.compile(r"\blet \([^=;]*\) =\s+\([^;]*,[^;]*\);")
# `option.filter(|_| condition)`
CONSTANT_PREDICATE = re.compile(r"\.filter\(\|_\|")


def compressed_statements(files: Files) -> Iterator[Violation]:
    """Finds Rust statements whose only purpose is to save a line."""
    for path, text in rust_without_tests(files).items():
        for match in TUPLE_ASSIGNMENT.finditer(text):
            yield Violation(path, line_of(match), "one statement binds several values; give each a `let` of its own")
        for match in CONSTANT_PREDICATE.finditer(text):
            yield Violation(path, line_of(match), "this filter ignores its element; write an `if`")


PLANTED_BUG_USE = re.compile(r"^.*(\.is_on\(\)|\bplanted_bug!).*$", re.MULTILINE)
PLANTED_BUG_LINE = re.compile(r" *planted_bug!\(\w+ => .*\);")


def planted_bugs_in_logic(files: Files) -> Iterator[Violation]:
    """Finds planted bugs that are not one line of their own."""
    for path, text in rust_without_tests(files).items():
        if path == "proto/src/planted_bugs.rs":
            continue
        for match in PLANTED_BUG_USE.finditer(text):
            if not PLANTED_BUG_LINE.fullmatch(match[0]):
                yield Violation(path, line_of(match), "a planted bug is one line: `planted_bug!(Name => mistake);`")


# Structure

CRATE_ROOTS = ("lib.rs", "main.rs")
PYTHON_PACKAGE = "python/hearth"
TYPE = re.compile(r"^(?:pub(?:\(.*?\))? )?(?:unsafe )?(?:struct|enum|trait|type|union) (\w+)", re.MULTILINE)


def duplicate_types(files: Files) -> Iterator[Violation]:
    """Finds types whose name their crate already has. A search for a type's name should find one definition."""
    first_places = {}
    for path, text in rust_without_tests(files).items():
        crate = crate_of(path, files)
        for match in TYPE.finditer(text):
            name = match[1]
            if name in ("Error", "Config"):
                continue
            first_place = first_places.get((crate, name))
            if first_place is None:
                first_places[crate, name] = f"{path}:{line_of(match)}"
            else:
                yield Violation(path, line_of(match), f"{first_place} defines `{name}` too; give this type a name of its own")


def crowded_folders(files: Files) -> Iterator[Violation]:
    """Finds source directories that have too many entries to be understood at a glance."""
    for folder, names in entries_by_folder(files).items():
        has_source_files = any(name.endswith(SOURCE_EXTENSIONS) for name in names)
        if has_source_files and len(names) > FOLDER_ENTRIES_MAX:
            yield Violation(folder, 1, f"{len(names)} entries are over {FOLDER_ENTRIES_MAX}; group them in folders")


def import_cycles(files: Files) -> Iterator[Violation]:
    """Finds modules in a crate or in the Python package that import each other."""
    sources_by_root = defaultdict(dict)
    for path, text in rust_without_tests(files).items():
        crate = crate_of(path, files)
        sources_by_root[crate][posixpath.relpath(path, crate)] = text
    for path, text in files.items():
        if path.startswith(f"{PYTHON_PACKAGE}/") and path.endswith((".py", ".pyi")):
            sources_by_root[PYTHON_PACKAGE][posixpath.relpath(path, PYTHON_PACKAGE)] = text

    for root, sources in sources_by_root.items():
        for modules in find_cycles(sources):
            yield Violation(root, 1, f"{', '.join(modules)} import each other; move what they share to one of them")


# The directories with crates, from the lowest layer to the highest. docs/architecture.md draws them.
LAYERS = [
    ["common/text"],
    ["proto", "common/rocksdb", "common/huge-pages"],
    ["common/tls"],
    ["server/store", "fabric", "cluster", "server/router/core"],
    ["server/pool/core", "client", "common/daemon", "server/service-common"],
    ["server/router/service"],
    ["server/pool/service"],
    ["server/node", "gateway", "python", "examples"],
    ["cli"],
    ["testkit"],
    ["bench", "chaos"],
]


def layer_folder(crate_path: str) -> str:
    """Returns the entry of LAYERS that contains a crate."""
    return next(folder for folders in LAYERS for folder in folders if f"{crate_path}/".startswith(f"{folder}/"))


def upward_dependencies(files: Files) -> Iterator[Violation]:
    """Finds crates that depend on another directory in their own layer or a higher one. All tests may use `testkit`."""
    layer_by_folder = {folder: layer for layer, folders in enumerate(LAYERS) for folder in folders}
    workspace = tomllib.loads(files["Cargo.toml"])["workspace"]
    if workspace["default-members"] != workspace["members"]:
        yield Violation("Cargo.toml", 1, "`cargo test` must test all crates; make default-members equal to members")

    for member in workspace["members"]:
        # The root package is above all layers.
        if member == ".":
            continue
        path = f"{member}/Cargo.toml"
        manifest = tomllib.loads(files[path])
        folder = layer_folder(member)
        for table in ("dependencies", "dev-dependencies"):
            own_crates = [name for name in manifest.get(table, {}) if name.startswith("hearth-")]
            for name in own_crates:
                used_folder = layer_folder(workspace["dependencies"][name]["path"])
                if used_folder == folder or (used_folder == "testkit" and table == "dev-dependencies"):
                    continue
                if layer_by_folder[used_folder] >= layer_by_folder[folder]:
                    yield Violation(path, 1, f"{name} is not in a lower layer; move what both crates need to one")


# Documents

CODE_BLOCK = re.compile(r"^ *(```+|~~~+).*?^ *\1 *$", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#{1,6} +(.+?)[ #]*$", re.MULTILINE)
CODE_PATH = re.compile(r"`([\w.-]+/[\w./-]+)`")
LINK = re.compile(r'(?:\]\(<?|^\[[^\]]+\]: *|(?:href|src)=")([^\s)>"]+)', re.MULTILINE)


def broken_links(files: Files) -> Iterator[Violation]:
    """Finds relative links in Markdown files that lead to no tracked file or to no heading."""
    folders = entries_by_folder(files).keys() | {"."}
    for path, text in files.items():
        if not path.endswith(".md"):
            continue
        for match in LINK.finditer(without_code_blocks(text)):
            link = match[1]
            linked_path, _, anchor = link.partition("#")
            is_url = ":" in linked_path
            if is_url:
                continue
            target = path
            if linked_path:
                target = posixpath.normpath(posixpath.join(posixpath.dirname(path), linked_path))

            if target not in files and target not in folders:
                yield Violation(path, line_of(match), f"{link} leads to no file; correct the path")
            elif anchor and target.endswith(".md") and anchor not in anchors(files[target]):
                yield Violation(path, line_of(match), f"{link} leads to no heading; correct the anchor")


def missing_paths(files: Files) -> Iterator[Violation]:
    """Finds paths in Markdown code spans, such as `server/store/src/lib.rs`, that do not exist.

    A path is relative to the repository root, the document's directory, or that directory's `src`.
    """
    folders = entries_by_folder(files)
    existing = files.keys() | folders.keys()
    for path, text in files.items():
        if not path.endswith(".md"):
            continue
        document_folder = posixpath.dirname(path)
        for match in CODE_PATH.finditer(text):
            named_path = match[1].rstrip("/")
            # Other spans with a slash are URLs, names of models, or paths on a user's host.
            if named_path.partition("/")[0] not in folders:
                continue
            candidates = {posixpath.join(start, named_path) for start in ("", document_folder, f"{document_folder}/src")}
            if candidates.isdisjoint(existing):
                yield Violation(path, line_of(match), f"{match[1]} does not exist; correct the path")


def anchors(markdown: str) -> set[str]:
    """Returns the anchors that GitHub gives to headings. Repeated ones are numbered: `a`, `a-1`, `a-2`."""
    found = set()
    repetitions = defaultdict(int)
    for heading in HEADING.findall(without_code_blocks(markdown)):
        title = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        anchor = re.sub(r"[^\w\- ]", "", title).replace(" ", "-")
        if repetitions[anchor] == 0:
            found.add(anchor)
        else:
            found.add(f"{anchor}-{repetitions[anchor]}")
        repetitions[anchor] += 1
    return found


def without_code_blocks(markdown: str) -> str:
    """Empties code blocks, which may quote other projects."""
    return CODE_BLOCK.sub(empty_lines, markdown)


# Files

TEST_FILE = re.compile(r"(^|/)(tests|\w+_tests)(/|\.rs$)")
# These patterns rely on rustfmt: an item ends with the first closing brace that is indented like its first line.
ITEM_BODY = r"(?:\n(?:\1(?: |\)|where$|\{$).*)?)*\n\1\}"
TEST_ITEM = re.compile(r"^( *)#\[cfg\(test\)\]\n(?:\1(?:#|//).*\n)*\1\S.*(?:[;,}]|" + ITEM_BODY + ".*)$", re.MULTILINE)


def rust_without_tests(files: Files) -> Files:
    """Returns the Rust sources of all crates, with empty lines in place of the items that only tests compile."""
    sources = {}
    for path, text in files.items():
        if path.endswith(".rs") and "/src/" in f"/{path}" and not TEST_FILE.search(path):
            sources[path] = TEST_ITEM.sub(empty_lines, text)
    return sources


def crate_of(path: str, files: Files) -> str:
    """Returns the closest directory above `path` that is a crate root, or an empty string."""
    folder = posixpath.dirname(path)
    while folder:
        if any(f"{folder}/{root}" in files for root in CRATE_ROOTS):
            return folder
        folder = posixpath.dirname(folder)
    return ""


def entries_by_folder(files: Files) -> dict[str, set[str]]:
    """Returns the file and subdirectory names in each directory. The repository root is the empty string."""
    entries = defaultdict(set)
    for path in files:
        entry = path
        while entry:
            folder, name = posixpath.split(entry)
            entries[folder].add(name)
            entry = folder
    return entries


def empty_lines(match: re.Match) -> str:
    return "\n" * match[0].count("\n")


def line_of(match: re.Match) -> int:
    return match.string.count("\n", 0, match.start()) + 1


if __name__ == "__main__":
    main()
