"""A name of a release remains, or the changelog names it. A removed field of gRPC leaves its number reserved."""

import re
from pathlib import Path

import pytest
from programs import Build
from record import ROOT
from record.names import protobuf_statements, read_names

FIELD = re.compile(r"grpc (?P<scope>\S+): (?:.* )?(?P<name>\w+) = (?P<number>\d+)")
CALL = re.compile(r"grpc \S+: rpc (\w+)")


def typed_names(line: str) -> list[str]:
    """Returns what a user types of a line of `names.txt`."""
    kind, *words = line.split()
    if kind == "grpc":
        field = FIELD.match(line)
        return [field["name"]] if field else CALL.findall(line)
    if kind == "hearthd":
        return words
    if kind == "metric":
        return words[:1]
    is_command = kind == "hearth" and re.fullmatch("[a-z][a-z-]*", words[-1])
    return [line] if is_command else words[-1:]


def unannounced(removed: set[str], changelog: str) -> list[str]:
    """Returns the removed lines that the changelog does not name in a code span."""
    code = "\n".join(re.findall("`([^`]+)`", changelog))
    announced = set()
    for line in removed:
        if all(re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", code) for name in typed_names(line)):
            announced.add(line)
    # The flags of a removed command, and the parameters of a removed method, need no mention of their own.
    return sorted(line for line in removed if not any(f"{line} ".startswith(f"{other} ") for other in announced))


def unreserved(removed: set[str], statements: list[tuple[str, str]]) -> list[str]:
    """Returns the removed fields whose numbers are not reserved, although their message still exists."""
    problems = []
    for field in filter(None, map(FIELD.match, removed)):
        # The fields of a `oneof` have its name, which is in lower case, after that of their message.
        message = re.sub(r"\.[a-z_]+$", "", field["scope"])
        remaining = [text for scope, text in statements if re.fullmatch(rf"{re.escape(message)}(\.[a-z_]+)?", scope)]
        reserved = " ".join(text for text in remaining if text.startswith("reserved "))
        ranges = [range(int(first), int(last or first) + 1) for first, last in re.findall(r"\b(\d+)(?: to (\d+))?", reserved)]
        if remaining and not any(int(field["number"]) in numbers for numbers in ranges):
            problems.append(field.string)
    return sorted(problems)


def test_a_removed_name_is_in_the_changelog_and_a_removed_number_is_reserved(release: Build, golden: Path):
    promised = {line for file in golden.glob("*names.txt") for line in file.read_text().splitlines()}
    assert promised
    removed = promised - read_names(ROOT, release)
    later_changes = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {golden.name} ")[0]
    assert unannounced(removed, later_changes) == []
    assert unreserved(removed, list(protobuf_statements(ROOT))) == []


@pytest.mark.parametrize(
    ("removed", "naming", "not_naming"),
    [
        (["hearthd --join HEARTH_JOIN"], "`--join`, `HEARTH_JOIN`", "`--join`"),
        (["hearth purge --model"], "`hearth purge --model`", "`--model-name` and --model"),
        (["hearth node drain", "hearth node drain --wait"], "`hearth node drain`", "`drain`"),
        (["python Client pin", "python Client pin ttl_ms"], "`Client.pin`", "`unpin`"),
        (["metric hearth_up gauge"], "`hearth_up`", "`gauge`"),
        (["grpc a.B: map<string, C> d = 1"], "`d`", "`C`"),
        (["grpc a.B: rpc Get(C) returns (D)"], "`Get`", "`D`"),
    ],
)
def test_only_the_exact_name_announces_a_removal(removed: list[str], naming: str, not_naming: str):
    assert unannounced(set(removed), naming) == []
    assert unannounced(set(removed), not_naming) == removed


@pytest.mark.parametrize(
    ("statement", "is_accepted"),
    [("reserved 2, 3", True), ("reserved 1 to 4", True), ("reserved 13", False), ("string reused = 3", False)],
)
def test_only_a_reservation_frees_a_field(statement: str, *, is_accepted: bool):
    removed = {"grpc a.Message.choice: uint64 field = 3"}
    assert (unreserved(removed, [("a.Message", statement)]) == []) == is_accepted
