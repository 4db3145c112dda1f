#!/usr/bin/env python3
"""Measures the structure and the wording of the code, and checks the rules that a program can check.

    scripts/style.py                 report on the files that git tracks
    scripts/style.py --rev REV       the same for a git revision
    scripts/style.py --compare REV   the figures of both, side by side
    scripts/style.py --check         one line for each violation; the exit status is 1 if there are any

To tighten the check, remove a line from EXEMPTIONS and correct what is reported then.
"""

import argparse
import io
import posixpath
import re
import signal
import subprocess
import sys
import tarfile
import textwrap
from collections import Counter, defaultdict
from pathlib import Path

from import_cycles import find_cycles

ROOT = Path(__file__).resolve().parent.parent

FOLDER_ENTRIES_MAX = 12
FILE_LINES_MAX = 500
FUNCTION_LINES_MAX = 70
README_BYTES_MAX = 6 * 1024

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

# Path prefix, rules that are not checked there (words, types, entries, cycles, links, readme), and the reason.
EXEMPTIONS = [
    ("chaos/src/linearizability/history.rs", "words", "the format of stored histories has a field `said`"),
    ("service-common/src/zmtp.rs", "words", "the ZMTP specification calls its handshake a greeting"),
]

# Records of measurements, generated code, and the list above.
WORDS_IGNORED = re.compile(r"^bench/results/|/hearth\.h$|^scripts/style\.py$")

# Language and start of a comment, by file name extension.
LANGUAGES = {
    ".rs": ("Rust", "//"), ".c": ("C", "//"), ".h": ("C", "//"), ".proto": ("Protobuf", "//"),
    ".py": ("Python", "#"), ".pyi": ("Python", "#"), ".sh": ("Shell", "#"), ".js": ("JavaScript", "//"),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rev", help="a git revision, instead of the working tree")
    parser.add_argument("--compare", metavar="REV", help="print the figures of this revision too")
    parser.add_argument("--check", action="store_true", help="print violations instead of figures")
    arguments = parser.parse_args()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `style.py | head` ends without an error.

    files = read_files(arguments.rev)
    if arguments.check:
        found = violations(files)
        print("\n".join(found) or "style: no violations")
        sys.exit(1 if found else 0)
    if arguments.compare:
        before = report(read_files(arguments.compare))
        print_comparison(arguments.compare, before, arguments.rev or "now", report(files))
    else:
        print_report(report(files))


def read_files(rev):
    """Returns the text of every file that git tracks, by path: of a revision or else of the working tree."""
    if rev:
        archived = subprocess.check_output(["git", "archive", rev], cwd=ROOT)
        with tarfile.open(fileobj=io.BytesIO(archived)) as archive:
            contents = {file.name: archive.extractfile(file).read() for file in archive if file.isfile()}
    else:
        paths = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
        contents = {path: (ROOT / path).read_bytes() for path in paths if (ROOT / path).is_file()}
    return {path: content.decode(errors="replace") for path, content in sorted(contents.items())}


def report(files):
    """Returns sections by title. A section has a number or a set of names for each of its labels."""
    code_lines, file_lines, function_lines = Counter(), {}, {}
    for path, text in files.items():
        extension = posixpath.splitext(path)[1]
        if extension in LANGUAGES:
            language, comment = LANGUAGES[extension]
            lines = [line.strip() for line in text.splitlines()]
            code_lines[language] += sum(bool(line) and not line.startswith(comment) for line in lines)
            file_lines[path] = len(lines)
        if extension in FUNCTIONS:
            for function in FUNCTIONS[extension].finditer(text):
                function_lines[f"{path} {function['name']}"] = function[0].rstrip().count("\n") + 1
    entries = {folder: len(names) for folder, names in source_folders(files).items()}
    cycles = {f"{root}/{modules[0]}": modules for root, modules in import_cycles(files)}
    types, words, words_by_crate = defaultdict(set), Counter(), Counter()
    for path, _, name, _ in duplicate_types(files):
        types[closest_folder(path, files, *CRATE_ROOTS)].add(name)
    for path, _, _, (word, _) in banned_words(files):
        words[word] += 1
        words_by_crate[closest_folder(path, files, "Cargo.toml") or "outside crates"] += 1

    summary = {
        "import cycles": len(cycles),
        "type names defined twice": sum(map(len, types.values())),
        "banned words": sum(words.values()),
        "bytes of README.md": size_of(files, "README.md"),
        "bytes of docs/": size_of(files, "docs/"),
    }
    return {
        "Summary": summary,
        "Lines of source files": lines_by_purpose(files),
        "Lines of code without comments": ranked(code_lines),
        f"Source folders with more than {FOLDER_ENTRIES_MAX} entries": ranked(entries, FOLDER_ENTRIES_MAX),
        "Modules in each import cycle": ranked(cycles),
        "Type names defined twice in a crate": ranked(types),
        "Banned words": ranked(words),
        "Banned words by crate": ranked(words_by_crate),
        f"Files over {FILE_LINES_MAX} lines": ranked(file_lines, FILE_LINES_MAX),
        f"Functions over {FUNCTION_LINES_MAX} lines": ranked(function_lines, FUNCTION_LINES_MAX),
    }


# The workload crate was at the top level in earlier revisions.
BENCHMARK_PATH = re.compile(r"^(bench|workload|client/python/bench)/")
TEST_PATH = re.compile(r"(^|/)(tests|\w+_tests|chaos|fuzz|fake-\w+|sim|sim_\w+|planted[-_]bugs)(/|\.rs$)")


def lines_by_purpose(files):
    """Returns the number of lines of the product, the tests and the benchmarks, with comments and empty lines.

    The path of a source file decides. Rust items with `#[cfg(test)]` in the product's files count as tests.
    """
    lines = {"product": 0, "tests": 0, "benchmarks": 0}
    for path, text in files.items():
        if not path.endswith(tuple(LANGUAGES)):
            continue
        if BENCHMARK_PATH.search(path):
            lines["benchmarks"] += text.count("\n")
        elif TEST_PATH.search(path):
            lines["tests"] += text.count("\n")
        else:
            test_lines = sum(item[0].count("\n") + 1 for item in TEST_ITEM.finditer(text))
            lines["tests"] += test_lines
            lines["product"] += text.count("\n") - test_lines
    return {**lines, "total": sum(lines.values())}


def ranked(values, above=0):
    """Returns the values above a number, the largest first."""
    items = sorted(values.items(), key=lambda item: -count(item[1]))
    return {label: value for label, value in items if count(value) > above}


def count(value):
    return value if isinstance(value, int) else len(value)


def size_of(files, prefix):
    return sum(len(text.encode()) for path, text in files.items() if path.startswith(prefix))


def print_report(sections):
    for title, values in sections.items():
        parts = []
        for label, value in values.items():
            names = "" if isinstance(value, int) else f" ({', '.join(sorted(value))})"
            parts.append(f"{label} {count(value):,}{names}")
        text = textwrap.fill("; ".join(parts) or "none", 118, break_on_hyphens=False)
        print(f"{title}:", textwrap.indent(text, "  "), sep="\n")


def print_comparison(before_name, before, after_name, after):
    print(f"{before_name:>10.10} {after_name:>10.10}")
    for title in after:
        print(f"\n{title}")
        for label in {**after[title], **before[title]}:
            values = (side[title].get(label) for side in (before, after))
            print(*(f"{'-' if value is None else count(value):>10}" for value in values), f" {label}")


def violations(files):
    """Returns a line for each violation that no exemption covers."""
    found = []

    def add(rule, path, line, text):
        if not any(path.startswith(prefix) and rule in rules.split() for prefix, rules, _ in EXEMPTIONS):
            found.append((path, line, text))

    for path, line, words, (_, usual) in banned_words(files):
        add("words", path, line, f'"{words}" is not a usual term; write {usual}')
    for path, text in files.items():
        for match in DEPENDENT_DOCSTRING.finditer(text) if path.endswith(tuple(LANGUAGES)) else ():
            add("words", path, line_of(match), "a docstring is read alone; name what it is the same as")
    for path, line, name, first in duplicate_types(files):
        add("types", path, line, f"{first} defines `{name}` too; give this type a name of its own")
    for folder, names in source_folders(files).items():
        if len(names) > FOLDER_ENTRIES_MAX:
            add("entries", folder, 1, f"{len(names)} entries are over {FOLDER_ENTRIES_MAX}; group them in folders")
    for root, modules in import_cycles(files):
        add("cycles", root, 1, f"{', '.join(modules)} import each other; move what they share to one of them")
    for path, line, link in broken_links(files):
        add("links", path, line, f"{link} leads nowhere; correct the path or the anchor")
    if size_of(files, "README.md") > README_BYTES_MAX:
        add("readme", "README.md", 1, f"the file is over {README_BYTES_MAX} bytes; move details to docs/")
    return [f"{path}:{line}: {text}" for path, line, text in sorted(found)]


DEPENDENT_DOCSTRING = re.compile(r'(///|""") ?The same\b')
# Each banned form with the first form and the replacement of its entry.
FORMS = {form: (forms.split("|")[0], usual) for forms, usual in BANNED for form in forms.split("|")}
# Phrases may continue on the next line of a comment.
BANNED_FORM = re.compile(r"(?<![a-z])({})s?(?![a-z])".format("|".join(FORMS).replace(" ", r"[\s_/!#*]+")))


def banned_words(files):
    """Yields path, line, the words found, and their value in FORMS."""
    for path, text in files.items():
        if WORDS_IGNORED.search(path) or not path.endswith((*LANGUAGES, ".md", ".toml", ".mk", "Makefile")):
            continue
        text = without_code_blocks(text) if path.endswith(".md") else text
        text = re.sub("([a-z0-9])([A-Z])", r"\1_\2", text).lower()
        for match in BANNED_FORM.finditer(text):
            words = " ".join(re.findall("[a-z]+", match[1]))
            yield path, line_of(match), words, FORMS[words]


def source_folders(files):
    """Returns the names of the files and folders in each folder that has source files."""
    folders = defaultdict(set)
    for path in files:
        while path:
            folder, name = posixpath.split(path)
            folders[folder].add(name)
            path = folder
    extensions = tuple(LANGUAGES)
    return {folder: names for folder, names in folders.items() if any(name.endswith(extensions) for name in names)}


CODE_BLOCK = re.compile(r"^ *(```+|~~~+).*?^ *\1 *$", re.M | re.S)
HEADING = re.compile(r"^#{1,6} +(.+?)[ #]*$", re.M)
CODE_PATH = re.compile(r"`([\w.-]+/[\w./-]+)`")
LINK = re.compile(r'(?:\]\(<?|^\[[^\]]+\]: *|(?:href|src)=")([^\s)>"]+)', re.M)


def broken_links(files):
    """Yields path, line and target of relative links in Markdown files that lead to no tracked file or no heading.

    Includes paths in code spans, such as `store/src/lib.rs`, from the root of the repository, the folder of the document
    or its folder `src`.
    """
    folders = {path[:at.start()] for path in files for at in re.finditer("/", path)} | {"."}
    top = {path.partition("/")[0] for path in files if "/" in path}
    for path, text in files.items():
        for match in CODE_PATH.finditer(text) if path.endswith(".md") else ():
            target, folder = match[1].rstrip("/"), posixpath.dirname(path)
            places = {posixpath.join(place, target) for place in ("", folder, f"{folder}/src")}
            if target.partition("/")[0] in top and not places & (files.keys() | folders):
                yield path, line_of(match), match[1]
        for match in LINK.finditer(without_code_blocks(text)) if path.endswith(".md") else ():
            file, _, anchor = match[1].partition("#")
            if ":" in file:
                continue
            target = posixpath.normpath(posixpath.join(posixpath.dirname(path), file)) if file else path
            has_anchor = not anchor or not target.endswith(".md") or anchor in anchors(files.get(target, ""))
            if (target not in files and target not in folders) or not has_anchor:
                yield path, line_of(match), match[1]


def anchors(markdown):
    """Returns the anchors that GitHub gives to headings. Repeated ones are numbered: `a`, `a-1`, `a-2`."""
    found = []
    for heading in HEADING.findall(without_code_blocks(markdown)):
        title = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        found.append(re.sub(r"[^\w\- ]", "", title).replace(" ", "-"))
    numbered = [(anchor, found[:at].count(anchor)) for at, anchor in enumerate(found)]
    return {f"{anchor}-{number}" if number else anchor for anchor, number in numbered}


def without_code_blocks(markdown):
    """Empties code blocks, which may quote other projects."""
    return CODE_BLOCK.sub(empty_lines, markdown)


CRATE_ROOTS = ("lib.rs", "main.rs")

# These patterns rely on rustfmt: an item ends with the first closing brace that is indented like its first line.
BODY = r"(?:\n(?:\1(?: |\)|where$|\{$).*)?)*\n\1\}"
FUNCTIONS = {
    ".rs": re.compile(r'^( *)(?:(?:pub(?:\(.*?\))?|const|async|unsafe|extern "C") )*fn (?P<name>\w+).*' + BODY, re.M),
    ".py": re.compile(r"^( *)(?:async )?def (?P<name>\w+).*(?:\n(?:\1(?: |\)).*)?$)*", re.M),
}
TYPE = re.compile(r"^(?:pub(?:\(.*?\))? )?(?:unsafe )?(?:struct|enum|trait|type|union) (\w+)", re.M)
TEST_FILE = re.compile(r"(^|/)(tests|\w+_tests)(/|\.rs$)")
TEST_ITEM = re.compile(r"^( *)#\[cfg\(test\)\]\n(?:\1(?:#|//).*\n)*\1\S.*(?:[;,}]|" + BODY + ".*)$", re.M)


def production_code(files):
    """Yields path and text of the Rust sources of all crates, with empty lines in place of test items."""
    for path, text in files.items():
        if path.endswith(".rs") and "/src/" in path and not TEST_FILE.search(path):
            yield path, TEST_ITEM.sub(empty_lines, text)


def duplicate_types(files):
    """Yields path, line, name and the place of the first definition for each type whose crate has that name already."""
    places = {}
    for path, text in production_code(files):
        crate = closest_folder(path, files, *CRATE_ROOTS)
        for match in TYPE.finditer(text):
            place = f"{path}:{line_of(match)}"
            first = places.setdefault((crate, match[1]), place)
            if first != place and match[1] not in ("Error", "Config"):
                yield path, line_of(match), match[1], first


PYTHON_PACKAGE = "client/python/python/hearth"


def import_cycles(files):
    """Yields the root folder of a crate or of the Python package, and modules in it that import each other."""
    sources = defaultdict(dict)
    for path, text in production_code(files):
        crate = closest_folder(path, files, *CRATE_ROOTS)
        sources[crate][posixpath.relpath(path, crate)] = text
    for path, text in files.items():
        if path.startswith(f"{PYTHON_PACKAGE}/") and path.endswith((".py", ".pyi")):
            sources[PYTHON_PACKAGE][posixpath.relpath(path, PYTHON_PACKAGE)] = text
    for root, texts in sources.items():
        for modules in find_cycles(texts):
            yield root, modules


def closest_folder(path, files, *markers):
    """Returns the closest folder above `path` that has one of the files `markers`, or an empty string."""
    while path := posixpath.dirname(path):
        if any(f"{path}/{marker}" in files for marker in markers):
            return path
    return ""


def empty_lines(match):
    return "\n" * match[0].count("\n")


def line_of(match):
    return match.string.count("\n", 0, match.start()) + 1


if __name__ == "__main__":
    main()
