"""What a node, `hearth status` and `hearth doctor` make of the problems and causes that engines report (INV-VISIBLE)."""

import json
import os
import socket
import subprocess
from contextlib import closing
from dataclasses import asdict

import pytest

from hearth import RequestError
from hearth.client import AdapterClient
from hearth.engine.interface import Guard, InterfaceError, UnsupportedError
from hearth.engine.reports.causes import LOST_SAVES_MIN, SAVES_FAIL, LostSaves, split_by_cause
from hearth.engine.reports.layouts import EngineLayout, KeySeries
from hearth.engine.reports.problem_reporter import EngineNames, ProblemReporter
from hearth.engine.settings import EngineSettings
from hearth_testkit import Node, until


@pytest.fixture
def report(node):
    """Returns a function that sends one report of a named engine of the model "m", and waits until the router has it."""
    with AdapterClient(node.addr, deadline_ms=10_000) as client:

        def send(name: str, **fields: object) -> None:
            until(lambda: client.report_engine({"process": name, "instance": name, "models": ["m"]} | fields))

        # A node drops reports until it has become the router.
        until(lambda: send("first", is_stopping=True) or node.models())
        yield send


def run(node: Node, *arguments: str) -> str:
    command = [node.program.with_name("hearth"), *arguments, node.addr_flag, "--deadline-ms=30000"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout


def with_layout(number: int, token_bytes: int = 1, **traits: str) -> dict[str, object]:
    layout = EngineLayout("engine", f"{number:08x}", token_bytes=token_bytes, series=[KeySeries(f"{number:064x}", 256)])
    return {"layout": asdict(layout) | {"models": ["m"]}, "traits": json.dumps(traits)}


@pytest.mark.parametrize(
    ("error", "cause", "fix"),
    [
        (UnsupportedError("the cache is unusual", "use another one"), "the cache is unusual", "use another one"),
        (InterfaceError("Base.hook is missing"), "Base.hook is missing", "upgrade Hearth"),
        (RuntimeError("CUDA out of memory.\n" + "Advice. " * 5_000), "CUDA out of memory", "leave more memory free"),
        (OSError("\x1b[2J \udc80 s3://user:secret@bucket/model"), "s3://bucket/model", "upgrade Hearth"),
    ],
    ids=["unsupported", "missing hook", "no memory", "hostile text"],
)
def test_the_doctor_names_an_engine_that_is_off_with_the_cause_and_the_fix(node, error: Exception, cause: str, fix: str):
    guard = Guard("pytest")
    with guard:
        raise error
    with closing(ProblemReporter(lambda: EngineNames(EngineSettings(node.addr), "m"))) as problems:
        guard.report_to(problems)
        until(lambda: "engine_off" in node.findings())
        output = run(node, "doctor")
    assert f"Engines serve without Hearth: process {os.getpid()} on {socket.gethostname()} of model m" in output
    assert cause in output and f"fix: {fix}" in output
    assert "\x1b" not in output and "secret" not in output
    until(lambda: "engine_off" not in node.findings())


def test_a_problem_that_cannot_be_reported_does_not_reach_the_engine(caplog):
    ProblemReporter(lambda: EngineNames(EngineSettings("nowhere"), "m")).set_problem("saves", SAVES_FAIL)
    assert "cannot show the problems" in caplog.text


def test_the_problems_of_workers_belong_to_their_engine(node, report):
    for rank, state in enumerate(["sharing", "alone", "off"]):
        report(state, engine_id="id", dp_rank=rank)
        problems = [{"state": state, "cause": "cause", "fix": "fix"}]
        for worker in range(2):
            report(f"a worker {rank} {worker}", engine_id="id", dp_rank=rank, has_only_problems=True, problems=problems)
    assert node.findings() == {
        "engine_limited": "sharing of model m (cause); fix",
        "engine_alone": "alone rank 1 of model m (cause); fix",
        "engine_off": "off rank 2 of model m (cause); fix",
    }
    assert "1 sharing, 1 alone, 1 off" in run(node, "status")
    metrics = node.read_metrics()
    assert 'hearth_router_engines{state="off"} 1' in metrics
    assert 'hearth_finding{code="engine_off",level="warning"} 1' in metrics


def test_an_engine_is_alone_while_all_others_of_its_model_have_other_keys(node, report):
    report("a", **with_layout(1, dtype="bf16", release="1"))
    assert node.findings() == {}
    report("b", **with_layout(1, token_bytes=2, dtype="bf16", release="1"))
    report("c", **with_layout(2, dtype="fp8", release="1"))
    assert node.findings()["engine_alone"].startswith("c of model m (it differs from a in dtype); give all")
    report("d", **with_layout(2))
    assert node.findings() == {}


@pytest.mark.parametrize(
    ("cause", "codes"),
    [
        ("not_stored", []),
        ("unusable", ["prompts_unusable"]),
        ("cheaper_to_compute", []),
        ("late_or_failed", ["loads_failing"]),
        ("not_allowed", ["loads_not_allowed"]),
    ],
)
def test_an_avoidable_cause_is_a_finding_while_its_share_of_a_model_is_large(node, report, cause: str, codes: list[str]):
    for name in "abc":
        report(name)
    report("a", tokens={"computed": 600, cause: 600})
    assert node.findings() == {}

    report("b", tokens={"engine": 100_000, "computed": 600, cause: 600})
    findings = node.findings()
    assert list(findings) == codes
    assert all(text.startswith("a, b of model m (1200 of the 1200 tokens") for text in findings.values())
    (model,) = json.loads(run(node, "status", "-o", "json"))["models"]
    assert model["computed_tokens_by_cause"][cause] == 1_200

    report("c", tokens={"hearth": 3_600})
    assert node.findings() == {}


def test_too_many_problems_are_refused(report):
    with pytest.raises(RequestError, match="the list of problems"):
        report("a", problems=[{}] * 1_000)


def test_each_computed_token_has_the_first_cause_that_reaches_it():
    causes = [("not_allowed", 50), ("late_or_failed", 130), ("cheaper_to_compute", 120), ("unusable", 180)]
    assert +split_by_cause(100, 200, causes) == {"late_or_failed": 30, "unusable": 50, "not_stored": 20}
    assert +split_by_cause(100, 110, causes) == {"late_or_failed": 10}


def test_only_an_unbroken_series_of_lost_saves_is_a_problem():
    problems = {}
    saves = LostSaves(problems.__setitem__)
    for losses, expected in [(LOST_SAVES_MIN, SAVES_FAIL), (LOST_SAVES_MIN - 1, None)]:
        saves.record_success()
        for _ in range(losses):
            saves.record_loss()
        assert problems["saves"] == expected
