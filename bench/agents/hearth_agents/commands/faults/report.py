"""Run results, and the report that compares them."""

import inspect
from collections import defaultdict
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any

from ...stores.catalog import STORES
from ...tables import format_median, format_table
from .cluster import REQUEST_SECONDS_MAX
from .events import CONTROL, EVENTS, do_nothing

DEFAULTS = "defaults"
SAFEST = "safest"
SHARE_MARGIN = 0.05
"""Hearth loses a row if a peer keeps this much more of the tokens, which is about two sessions."""
TIME_FACTOR = 1.5
"""Hearth also loses a row if its longest request takes this many times as long as a peer's. Less is within the noise."""
HEADER = ["store", "runs", "wrong answers", "failed requests", "longest request", "still cached", "remarks"]
OVERVIEW_LEGEND = (
    "A cell has the wrong answers and the failed requests. If there are none, it has the share of the tokens that are still "
    "cached, and the longest request. A dash means that the store has no run, or no such part."
)


@dataclass(frozen=True)
class Cell:
    """A store with its default or its safest settings, in one event. The fields use the command-line names."""

    store: str
    settings: str
    event: str

    @property
    def title(self) -> str:
        """The store and its settings, for a reader."""
        name = STORES[self.store].name
        return name if self.store == "none" else f"{name}, {self.settings}"

    @property
    def file_name(self) -> str:
        """A name for the logs of the cell."""
        return f"{self.event}-{self.store}-{self.settings}"

    @property
    def is_possible(self) -> bool:
        """Whether the store has these settings, and the part that the event affects."""
        if self.store == "none":
            return self.settings == DEFAULTS and self.event == CONTROL
        return EVENTS[self.event].applies_to(STORES[self.store])


@dataclass(frozen=True)
class Outcome:
    """One run's results."""

    run_s: int
    error: str = ""
    """Why the run has no results, if it has none."""
    requests: int = 0
    wrong_answers: int = 0
    failures: dict[str, int] = field(default_factory=dict)
    """The number of failed requests, by their error."""
    longest_request_s: float = 0.0
    cached_share: float = 0.0
    """The share of the first turns' tokens that the engines have not computed again. A failed request has none cached."""
    crashed_engines: int = 0
    disk_used_mb: int = 0
    """The space that is in use on all disks in the end, which shows whether a store has accepted the blocks."""

    @property
    def failed_requests(self) -> int:
        """The number of requests that failed or timed out."""
        return sum(self.failures.values())

    @property
    def is_harmless(self) -> bool:
        """Whether the run finished, and every request got the correct output."""
        return not (self.error or self.wrong_answers or self.failures)

    def describe(self) -> str:
        """Returns one line for the log."""
        if self.error:
            return f"no result after {self.run_s} s, while {self.error}"
        return (
            f"{self.wrong_answers} wrong and {self.failed_requests} failed of {self.requests} requests, "
            f"the longest {self.longest_request_s:.1f} s, {self.cached_share:.0%} cached (in {self.run_s} s)"
        )


@dataclass(frozen=True)
class RunRecord:
    """A line of `faults.jsonl`."""

    cell: Cell
    repetition: int
    release: str
    outcome: Outcome

    def to_json(self) -> dict[str, Any]:
        """Returns the object that `from_json` reads."""
        return asdict(self)

    @staticmethod
    def from_json(line: dict[str, Any]) -> "RunRecord":
        """Parses a line into a record. Raises `KeyError` or `TypeError` if the line is not a record."""
        return RunRecord(Cell(**line["cell"]), line["repetition"], line["release"], Outcome(**line["outcome"]))


def format_report(records: list[RunRecord], missing_stores: dict[str, str], requested_events: list[str]) -> str:
    """Returns a table for each event that is requested or has runs. `missing_stores` gives the reason why each missing store
    could not run.
    """
    outcomes: dict[Cell, list[Outcome]] = defaultdict(list)
    for record in records:
        outcomes[record.cell].append(record.outcome)
    events = [event for event in EVENTS if event in requested_events or any(cell.event == event for cell in outcomes)]

    sections = ["# Faults beside the peers", format_releases(records, missing_stores), "## Overview", OVERVIEW_LEGEND]
    sections.append("With the default settings:")
    sections.append(format_overview(events, DEFAULTS, outcomes, missing_stores))
    sections.append("With the safest settings, which the table of each event names:")
    sections.append(format_overview(events, SAFEST, outcomes, missing_stores))
    for event in events:
        sections += [f"## {EVENTS[event].heading}", describe_event(event)]
        sections.append(format_event_table(event, outcomes, missing_stores))
    losses = [loss for event in events for settings in (DEFAULTS, SAFEST) for loss in find_losses(event, settings, outcomes)]
    rules = (
        f"A peer wins a row if it keeps {100 * SHARE_MARGIN:.0f} points more of the tokens, or if Hearth's longest request takes "
        f"{TIME_FACTOR} times as long. A peer with wrong answers or failed requests wins nothing."
    )
    if missing_count := count_cells_without_runs(events, outcomes):
        rules += f" **{missing_count} rows have no run, so this list may be incomplete.**"
    sections += ["## Where Hearth loses", rules, "\n".join(losses) or "In none of these rows."]
    return "\n\n".join(sections) + "\n"


def count_cells_without_runs(events: list[str], outcomes: dict[Cell, list[Outcome]]) -> int:
    """Returns the number of rows missing from these events' tables."""
    cells = [Cell(store, settings, event) for store in STORES for settings in (DEFAULTS, SAFEST) for event in events]
    return sum(cell.is_possible and cell not in outcomes for cell in cells)


def format_releases(records: list[RunRecord], missing_stores: dict[str, str]) -> str:
    """Returns the introduction, with the release of each store."""
    releases = {record.cell.store: record.release for record in records} | missing_stores
    lines = [f"- {STORES[name].name}: {releases[name]}" for name in STORES if name in releases]
    introduction = "Counts are sums over all runs. The other figures are medians, with their range if the runs differ."
    return "\n".join([f"`make bench-faults` writes this page. {introduction}", "", *lines])


def format_overview(events: list[str], settings: str, outcomes: dict[Cell, list[Outcome]], missing_stores: dict[str, str]) -> str:
    """Returns a table with a row for each event and a column for each store."""
    stores = [store for store in STORES if store != "none"]
    rows = []
    for event in events:
        row = [EVENTS[event].title]
        for store in stores:
            cell = Cell(store, settings, event)
            if cell in outcomes:
                row.append(summarize_cell(outcomes[cell]))
            elif cell.is_possible and store in missing_stores:
                row.append("not installed")
            else:
                row.append("–")
        rows.append(row)
    return format_table(["event", *(STORES[store].name for store in stores)], rows)


def summarize_cell(outcomes: list[Outcome]) -> str:
    """Returns a cell of the overview, as `OVERVIEW_LEGEND` describes it."""
    ended = [outcome for outcome in outcomes if not outcome.error]
    requests = sum(outcome.requests for outcome in ended)
    counts = {
        f"of {requests} wrong": sum(outcome.wrong_answers for outcome in ended),
        f"of {requests} failed": sum(outcome.failed_requests for outcome in ended),
        f"of {len(outcomes)} runs without a result": len(outcomes) - len(ended),
    }
    harms = [f"**{count} {meaning}**" for meaning, count in counts.items() if count]
    if harms:
        return ", ".join(harms)
    share = median(outcome.cached_share for outcome in ended)
    time_s = median(outcome.longest_request_s for outcome in ended)
    return f"{share:.0%}, {time_s:.1f} s"


def describe_event(name: str) -> str:
    """Returns what the benchmark does in an event."""
    event = EVENTS[name]
    steps = [inspect.getdoc(step) or "" for step in (event.prepare, event.begin, event.happen) if step is not do_nothing]
    return " ".join(steps) or "The control."


def format_event_table(event: str, outcomes: dict[Cell, list[Outcome]], missing_stores: dict[str, str]) -> str:
    """Returns a row for each store and its settings. Without runs, the row has the reason."""
    rows = []
    for store in STORES:
        for settings in (DEFAULTS, SAFEST):
            cell = Cell(store, settings, event)
            if cell in outcomes:
                rows.append([cell.title, *format_figures(cell, outcomes[cell])])
            elif store == "none" or settings == SAFEST:
                continue
            elif not cell.is_possible:
                rows.append([STORES[store].name, "0", *["–"] * 4, "has no such part"])
            elif store in missing_stores:
                rows.append([STORES[store].name, "0", *["–"] * 4, missing_stores[store]])
    return format_table(HEADER, rows)


def format_figures(cell: Cell, outcomes: list[Outcome]) -> list[str]:
    """Returns the columns of a row after its title."""
    remarks = []
    remedy = EVENTS[cell.event].remedies.get(cell.store)
    if cell.settings == SAFEST and remedy:
        remarks.append(f"with {remedy}")
    crashed_engines = sum(outcome.crashed_engines for outcome in outcomes)
    if crashed_engines:
        remarks.append(f"crashed engines: {crashed_engines}")
    remarks += sorted({f"no result while {outcome.error}".replace("|", "/") for outcome in outcomes if outcome.error})

    ended = [outcome for outcome in outcomes if not outcome.error]
    if not ended:
        return ["0", *["–"] * 4, "; ".join(remarks)]
    requests = sum(outcome.requests for outcome in ended)
    return [
        str(len(ended)),
        format_count(sum(outcome.wrong_answers for outcome in ended), requests),
        format_count(sum(outcome.failed_requests for outcome in ended), requests),
        format_longest_request([outcome.longest_request_s for outcome in ended]),
        format_median([outcome.cached_share for outcome in ended], "{:.0%}"),
        "; ".join(remarks),
    ]


def format_longest_request(times_s: list[float]) -> str:
    """Returns the median of each run's longest request. An abandoned request has no duration."""
    unanswered_count = sum(time_s >= REQUEST_SECONDS_MAX for time_s in times_s)
    if unanswered_count == 0:
        return format_median(times_s, "{:.1f} s")
    text = f"no answer in {REQUEST_SECONDS_MAX} s"
    if unanswered_count < len(times_s):
        text += f" in {unanswered_count} runs"
    return text


def format_count(count: int, requests: int) -> str:
    """Returns a number of bad requests, which stands out unless it is zero."""
    return f"**{count} of {requests}**" if count else f"0 of {requests}"


def find_losses(event: str, settings: str, outcomes: dict[Cell, list[Outcome]]) -> list[str]:
    """Returns a line for each metric in which a harmless peer with the same kind of settings is clearly better."""
    ours = outcomes.get(Cell("hearth", settings, event))
    if not ours:
        return []
    title = EVENTS[event].heading
    if not all(outcome.is_harmless for outcome in ours):
        return [f"- {title}, {settings}: Hearth has wrong answers, failed requests or runs without a result."]
    our_share = median(outcome.cached_share for outcome in ours)
    our_time_s = median(outcome.longest_request_s for outcome in ours)

    losses = []
    for store in STORES:
        theirs = outcomes.get(Cell(store, settings, event))
        if store in ("none", "hearth") or not theirs or not all(outcome.is_harmless for outcome in theirs):
            continue
        peer = STORES[store].name
        share = median(outcome.cached_share for outcome in theirs)
        time_s = median(outcome.longest_request_s for outcome in theirs)
        if share > our_share + SHARE_MARGIN:
            losses.append(f"- {title}, {settings}: {peer} keeps {share:.0%} of the tokens, and Hearth {our_share:.0%}.")
        if our_time_s > TIME_FACTOR * time_s:
            losses.append(
                f"- {title}, {settings}: the longest request takes {time_s:.1f} s with {peer}, and {our_time_s:.1f} s here."
            )
    return losses
