"""The benchmark of faults, with real engines and stores. `make test SUITE=bench-faults` runs these tests as root."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from hearth_agents import __main__ as command_line
from hearth_agents.commands.faults.events import EVENTS
from hearth_agents.commands.faults.report import Cell, Outcome, RunRecord, format_report
from hearth_agents.stores.catalog import STORES

ONE_RUN = ["--settings", "defaults", "--runs", "1"]
WAIT_SECONDS_MAX = 600


@pytest.fixture(scope="session")
def session_output(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("output")


@pytest.fixture
def output(session_output: Path) -> Path:
    """A folder without runs. It keeps the right answers, which take a minute to compute."""
    (session_output / "faults.jsonl").unlink(missing_ok=True)
    return session_output


@pytest.fixture
def hanging_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A program in place of etcd that never answers, and that leaves its process group."""
    program = tmp_path / "etcd"
    program.write_text('#!/bin/sh\ntouch "$0.started"\nsetsid tail -f "$0" &\nwait\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return program


def faults_command(output: Path, *arguments: str, python: str = sys.executable) -> list[str]:
    return [python, "-m", "hearth_agents", "faults", "--output", str(output), *ONE_RUN, *arguments]


def run_faults(output: Path, *arguments: str, python: str = sys.executable) -> str:
    return subprocess.check_output(faults_command(output, *arguments, python=python), text=True)


def read_outcomes(output: Path) -> list[tuple[str, Outcome]]:
    records = [RunRecord.from_json(json.loads(line)) for line in (output / "faults.jsonl").read_text().splitlines()]
    return [(record.cell.store, record.outcome) for record in records]


def is_running(program: Path) -> bool:
    return any(str(program) in (process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_the_command_line_offers_all_events_and_stores() -> None:
    assert command_line.EVENTS == list(EVENTS)
    assert command_line.STORES == list(STORES)


def test_blocks_of_former_weights_are_wrong_answers_and_a_second_call_continues(output: Path) -> None:
    run_faults(output, "--events", "new-weights", "--stores", "files")
    run_faults(output, "--events", "new-weights", "--stores", "files", "hearth")

    (first_store, stale), (second_store, ours) = read_outcomes(output)
    assert (first_store, second_store) == ("files", "hearth")
    assert stale.wrong_answers > stale.requests / 2 and stale.cached_share > 0.5
    assert ours.is_harmless and ours.requests > 0 and ours.cached_share == 0


def test_the_cells_of_a_missing_peer_say_so(output: Path) -> None:
    python_without_peers = str(Path(shutil.which("vllm") or "").with_name("python"))
    report = run_faults(output, "--events", "control", "--stores", "lmcache", python=python_without_peers)
    assert "| LMCache | 0 | – | – | – | – | the package lmcache is not installed |" in report
    assert "| no fault | – | not installed | not installed | – |" in report


def test_a_hanging_peer_ends_on_time_and_leaves_no_process(output: Path, hanging_etcd: Path) -> None:
    report = run_faults(output, "--events", "control", "--stores", "mooncake", "--run-timeout-s", "10")
    assert "no result while starting the store: no end within 10 s" in report
    assert hanging_etcd.with_suffix(".started").exists()
    assert not is_running(hanging_etcd)


def test_a_killed_benchmark_leaves_no_process_or_disk(
    output: Path, hanging_etcd: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    temporary = tmp_path_factory.mktemp("t")
    command = faults_command(output, "--events", "control", "--stores", "mooncake")
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(temporary)}) as benchmark:
        wait_until(lambda: is_running(hanging_etcd))
        assert str(temporary) in subprocess.check_output(["losetup"], text=True)
        benchmark.kill()
    wait_until(lambda: not is_running(hanging_etcd))
    wait_until(lambda: str(temporary) not in subprocess.check_output(["losetup"], text=True))


def test_the_report_names_the_rows_that_hearth_loses_to_a_harmless_peer() -> None:
    def record(store: str, outcome: Outcome) -> RunRecord:
        return RunRecord(Cell(store, "defaults", "lost-node"), repetition=0, release="1", outcome=outcome)

    records = [
        record("hearth", Outcome(run_s=1, requests=36, longest_request_s=1.0, cached_share=0.6)),
        record("lmcache", Outcome(run_s=1, requests=36, longest_request_s=1.0, cached_share=0.9)),
        record("mooncake", Outcome(run_s=1, requests=36, longest_request_s=0.1, cached_share=1.0, wrong_answers=1)),
    ]
    _, losses = format_report(records, missing_stores={}, requested_events=[]).split("## Where Hearth loses")
    assert (
        losses.strip().split("\n\n")[1] == "- One of three nodes lost, defaults: LMCache keeps 90% of the tokens, and Hearth 60%."
    )
