"""The commands behind the published figures. No benchmark runs: the tests check that each one could start.

The programs are those in the folder of `HEARTHD`. `make test SUITE=benchmark-commands` tests the programs of `make build`.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest
from pages import ROOT

PROGRAMS = Path(os.environ["HEARTHD"]).parent
PAGES = [ROOT / "docs/benchmarks.md", *(ROOT / "bench/results").glob("*.md")]
SOURCES = [*(ROOT / "bench/src").rglob("*.rs"), *(ROOT / "chaos/src").rglob("*.rs")]

# A command begins a code span or a line of a code block, possibly after variables. It ends with that span or line.
COMMAND_START = r"(?:`|^ *)(?:\w+=\S+ )*"
BENCHMARK_COMMAND = re.compile(COMMAND_START + r"(hearth-(?:bench|chaos) [^`\n]+)", re.MULTILINE)
MAKE_TARGET = re.compile(COMMAND_START + r"make (?:\w+=\S+ )*([a-z][\w-]*)", re.MULTILINE)
STARTED_PROGRAM = re.compile(r'(?:program_path|simulation_command)\("([^"]+)"\)')


def find_cases(pattern: re.Pattern[str], files: Iterable[Path]) -> list:
    """Returns a parameter for each distinct match of the pattern's group in the files. Fails if there is none."""
    matches = set()
    for file in files:
        matches.update(pattern.findall(file.read_text()))
    assert matches, f"no file has a match of {pattern.pattern}"

    cases = []
    for match in sorted(matches):
        is_scale = match.startswith(("hearth-bench scale", "hearth-bench-scale"))
        cases.append(pytest.param(match, marks=[pytest.mark.needs_make_build] if is_scale else []))
    return cases


@pytest.mark.parametrize("command", find_cases(BENCHMARK_COMMAND, PAGES))
def test_the_program_accepts_the_command(command: str):
    program, *arguments = shlex.split(command)
    # The parser refuses an unknown subcommand, option or value before it reaches `--help`.
    result = subprocess.run([PROGRAMS / program, *arguments, "--help"], check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("program", find_cases(STARTED_PROGRAM, SOURCES))
def test_a_program_that_a_benchmark_starts_is_built(program: str):
    assert (PROGRAMS / program).is_file()


@pytest.mark.parametrize("target", find_cases(MAKE_TARGET, PAGES))
def test_the_makefile_has_the_target(target: str):
    # The flags of a make that runs these tests must not reach this one.
    result = subprocess.run(["make", "--dry-run", target], cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, check=False)
    assert result.returncode == 0
