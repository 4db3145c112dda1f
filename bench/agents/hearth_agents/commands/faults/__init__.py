"""Benchmark of engine output while Hearth and its peers suffer faults.

A run has three hosts, each with an engine and a part of the store. It stores the first turns of some sessions, triggers one
event, and sends the second turns. `trial` describes a run, and `events` the events. This module plans the runs, and records
each one when it finishes, so that the next invocation resumes where this one stopped.
"""

import json
import os
import shutil
import time
from argparse import Namespace
from pathlib import Path
from random import Random

from ... import RunError, log, time_limit
from ...processes import is_cpu
from ...stores.catalog import STORES, NotInstalledError, find_release
from .cluster import REQUEST_SECONDS_MAX
from .events import CONTROL, EVENTS, README_EVENTS
from .oracle import Oracle
from .report import Cell, RunRecord, format_report
from .sandbox import is_in_sandbox, run_in_sandbox
from .trial import measure

PROGRAMS = {"lmcache": ["socat", "sshfs"], "files": ["socat", "sshfs"], "mooncake": ["etcd"]}
"""The system binaries that each peer needs here."""


def run(options: Namespace, folder: Path) -> None:
    """Executes the missing runs for at most `--minutes`, and prints the report of all runs so far.

    Raises:
        RunError: A Hearth run has a wrong answer or a failed request, or did not finish.
    """
    if os.geteuid() != 0 or not is_cpu():
        raise RunError(
            "this benchmark needs root, for its hosts and disks, and vLLM for the CPU: run `make bench-faults` as root"
        )
    # After a run's time limit, its requests and its background requests still have to finish.
    last_start_s = 60 * options.minutes - options.run_timeout_s - 2 * REQUEST_SECONDS_MAX
    if last_start_s <= 0:
        raise RunError("no run could end in time: raise --minutes, or lower --run-timeout-s")
    last_start = time.monotonic() + last_start_s
    if not is_in_sandbox():
        raise SystemExit(run_in_sandbox(folder))

    # The engines serve the paths that change their weights only with this variable.
    os.environ["VLLM_SERVER_DEV_MODE"] = "1"
    # The saved logs then show why a load has failed.
    os.environ["VLLM_LOGGING_LEVEL"] = "WARNING"
    releases, missing_stores = find_releases()
    records_path = options.output / "faults.jsonl"
    records = read_records(records_path)
    # Runs from another release, build or configuration do not apply to this one.
    records = [record for record in records if releases.get(record.cell.store, record.release) == record.release]
    stores = [name for name in dict.fromkeys(options.stores) if name in releases]
    done = {(record.cell, record.repetition) for record in records}
    pending = [planned for planned in plan_runs(options, stores) if planned not in done]

    log_folder = options.output / "logs"
    log_folder.mkdir(exist_ok=True)
    with time_limit(last_start_s):
        oracle = Oracle.create(folder, log_folder)
    while pending and time.monotonic() < last_start:
        cell, repetition = pending.pop(0)
        log(f"{cell.title}: {EVENTS[cell.event].title}, run {repetition + 1} ({len(pending)} follow)")
        outcome = measure(cell, oracle, options.run_timeout_s, log_folder / f"{cell.file_name}-{repetition + 1}")
        log(outcome.describe())
        records.append(RunRecord(cell, repetition, releases[cell.store], outcome))
        with records_path.open("a") as file:
            file.write(json.dumps(records[-1].to_json()) + "\n")

    report = format_report(records, missing_stores, options.events)
    (options.output / "faults.md").write_text(report)
    print(f"{report}\nThis report is {options.output / 'faults.md'}, and {records_path.name} beside it has each run.")
    if pending:
        print(f"{len(pending)} runs remain. Repeat the command to continue.")
    check_hearth(records, records_path)


def find_releases() -> tuple[dict[str, str], dict[str, str]]:
    """Returns each installed store's release, and what each other store is missing."""
    releases = {}
    missing_stores = {}
    for name, store in STORES.items():
        try:
            for program in PROGRAMS.get(name, []):
                if shutil.which(program) is None:
                    raise NotInstalledError(f"the program {program} is not installed")
            releases[name] = find_release(store)
        except NotInstalledError as error:
            missing_stores[name] = str(error)
    return releases, missing_stores


def read_records(path: Path) -> list[RunRecord]:
    """Returns the runs from earlier invocations."""
    if not path.exists():
        return []
    try:
        return [RunRecord.from_json(json.loads(line)) for line in path.read_text().splitlines()]
    except (ValueError, KeyError, TypeError) as error:
        raise RunError(f"{path} has a line that is no run ({error}): remove that line, or choose another --output") from error


def plan_runs(options: Namespace, stores: list[str]) -> list[tuple[Cell, int]]:
    """Returns each run as its cell and its repetition number.

    All first runs precede the second ones, so that the table fills early. Within a repetition the order is random, so that other
    load on the machine affects all stores alike.
    """
    cells = [Cell(store, settings, event) for store in stores for settings in options.settings for event in options.events]
    planned = []
    for repetition in range(options.runs):
        for cell in Random(repetition).sample(cells, len(cells)):
            if repetition < count_runs(cell, options.runs):
                planned.append((cell, repetition))
    return planned


def count_runs(cell: Cell, repeated_count: int) -> int:
    """Returns how often a cell runs: never if it has no meaning, and `repeated_count` times if the README relies on it."""
    if not cell.is_possible:
        return 0
    if cell.store == "hearth" or cell.event in README_EVENTS:
        return repeated_count
    if cell.store == "none" and cell.event == CONTROL:
        return repeated_count
    return 1


def check_hearth(records: list[RunRecord], records_path: Path) -> None:
    """Raises `RunError` if Hearth has harmed an engine in any run."""
    for record in records:
        if record.cell.store == "hearth" and not record.outcome.is_harmless:
            title = EVENTS[record.cell.event].title
            problem = f"{record.cell.title}: {title}, run {record.repetition + 1}: {record.outcome.describe()}"
            if record.outcome.error:
                problem += f". See its logs. To repeat the run, remove its line from {records_path}"
            raise RunError(problem)
