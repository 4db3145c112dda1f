"""Tests that the documents and the adapters call a release of an engine tested only if the tests pin it."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
ENGINES = "vllm", "sglang"


def pinned_releases(engine: str) -> set[tuple[str, str]]:
    """Returns the packages of an engine that its tests install, each with its release."""
    requirements = "".join(file.read_text() for file in ROOT.glob("tests/engines/*/requirements.txt"))
    return set(re.findall(rf"^({engine}(?:-cpu)?)==(\S+)$", requirements, re.MULTILINE))


def test_the_table_lists_exactly_the_pinned_releases():
    page = (ROOT / "docs/integrations/compatibility.md").read_text()
    rows = re.findall(r"^\| `(\S+)` \| (\S+) \|", page, re.MULTILINE)
    assert set(rows) == {release for engine in ENGINES for release in pinned_releases(engine)}


@pytest.mark.parametrize("engine", ENGINES)
def test_an_adapter_warns_about_all_but_the_pinned_releases(engine: str):
    """The adapters cannot be imported without their engines."""
    source = "".join(file.read_text() for file in ROOT.glob(f"python/hearth/{engine}/**/*.py"))
    (tested,) = re.findall(r"^TESTED = (.*)$", source, re.MULTILINE)
    assert set(re.findall(r'"(.+?)"', tested)) == {release for _, release in pinned_releases(engine)}
