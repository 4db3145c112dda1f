"""The check with which the workflow of a release begins."""

from pathlib import Path

import pytest
from check_tag import find_problems

RELEASE = {
    "Cargo.toml": '[workspace.package]\nversion = "1.2.3"\n',
    "deploy/chart/Chart.yaml": "version: 1.2.3\nappVersion: 1.2.3\n",
    "CHANGELOG.md": "# Changelog\n\n## 1.2.3 (2027-01-31)\n",
    "tests/release/golden/1.2.3/group-0.snap": "",
}


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    for name, text in RELEASE.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_only_the_tag_of_the_version_is_accepted(tree: Path):
    assert find_problems(tree, "v1.2.3") == []
    (problem,) = find_problems(tree, "v1.2.4")
    assert "must be v1.2.3" in problem


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("deploy/chart/Chart.yaml", "version: 1.2.30\nappVersion: 1.2.3\n"),
        ("deploy/chart/Chart.yaml", "version: 1.2.3\nappVersion: 1.2.2\n"),
        ("CHANGELOG.md", "## 1.2.3 (unreleased)\n\n## 1.2.2 (2027-01-31)\n"),
    ],
)
def test_a_file_of_another_version_is_named(tree: Path, name: str, text: str):
    (tree / name).write_text(text)
    (problem,) = find_problems(tree, "v1.2.3")
    assert name in problem


def test_a_release_needs_golden_files(tree: Path):
    (tree / "tests/release/golden/1.2.3/group-0.snap").unlink()
    (problem,) = find_problems(tree, "v1.2.3")
    assert "make golden" in problem
