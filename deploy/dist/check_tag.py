#!/usr/bin/env python3
"""Checks that a source tree is the release that a tag names. Prints each difference, and fails if there is one."""

import argparse
import re
import sys
import tomllib
from pathlib import Path


def find_problems(root: Path, tag: str) -> list[str]:
    """Returns what must be corrected in the tree at `root` before it can have the tag."""
    version = tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    problems = []
    if tag != f"v{version}":
        problems.append(f"Cargo.toml has the version {version}, so the tag must be v{version}, not {tag}")

    chart_lines = (root / "deploy/chart/Chart.yaml").read_text().splitlines()
    for line in (f"version: {version}", f"appVersion: {version}"):
        if line not in chart_lines:
            problems.append(f'deploy/chart/Chart.yaml lacks the line "{line}"')

    heading = rf"^## {re.escape(version)} \(\d{{4}}-\d\d-\d\d\)$"
    if not re.search(heading, (root / "CHANGELOG.md").read_text(), re.MULTILINE):
        problems.append(f'CHANGELOG.md lacks the heading "## {version} (YYYY-MM-DD)" with the date of the release')

    # The snapshots are the last files that `make golden` writes.
    if not (root / "tests/release/golden" / version / "group-0.snap").exists():
        problems.append(f"the golden files of {version} are missing; run `make golden`")
    return problems


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tag", help="the tag, such as v0.1.0")
    problems = find_problems(Path(__file__).resolve().parents[2], parser.parse_args().tag)
    if problems:
        sys.exit("\n".join(f"release: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
