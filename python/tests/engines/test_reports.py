"""The reports of engines, and the comparison of their traits."""

import gc
from contextlib import ExitStack, closing

import pytest

from hearth.client import AdapterClient
from hearth.engine.reports.layouts import EngineLayout, PrefixHashing
from hearth.engine.reports.names import ServingAddress, without_secrets
from hearth.engine.reports.reporter import EngineReporter
from hearth_testkit import until


@pytest.fixture
def start(node):
    """Returns a function that starts the reports of an engine. Its layout has a number, weights and traits."""
    with ExitStack() as resources:

        def start_engine(model: str, number: int, weights: str, **traits: str) -> EngineReporter:
            reporter = EngineReporter(resources.enter_context(AdapterClient(node.addr)), model)
            resources.callback(reporter.close)
            reporter.set_layout(layout(number, weights), traits | {"weights": weights})
            return reporter

        yield start_engine


def layout(number: int, weights: str = "") -> EngineLayout:
    return EngineLayout("engine", f"{number:08x}", weights)


def test_engines_that_start_together_log_their_mismatches_once_the_store_is_available(node, start, caplog):
    node.kill()
    start("x", 1, "1", dtype="bf16")
    start("x", 2, "2", dtype="bf16")
    start("renamed", 3, "2", dtype="f16")
    node.start()
    until(lambda: "weights: " in caplog.text and "dtype: " in caplog.text)


def test_equal_and_unrelated_engines_log_nothing(node, start, caplog):
    for reporter in (start("x", 1, "1"), start("x", 1, "1"), start("y", 2, "2", dtype="f16")):
        reporter.close()
    until(lambda: node.models().keys() == {"x", "y"})
    assert "does not share" not in caplog.text


def test_tokens_and_layouts_of_an_outage_arrive_afterwards(node, start):
    node.kill()
    reporter = start("x", 1, "1")
    for number in (2, 3):
        reporter.count_prompt(engine=1, hearth=10, computed=100, causes=[("unusable", 41)])
        reporter.count_saved(0.5)
        reporter.set_layout(layout(number), {})
    node.start()
    until(lambda: node.models().get("x", {}).get("layouts") == 3)
    reporter.count_prompt(engine=0, hearth=0, computed=7)
    reporter.close()
    until(lambda: node.models()["x"]["engines"] == 0)
    causes = {"not_stored": 147, "unusable": 60, "cheaper_to_compute": 0, "late_or_failed": 0, "not_allowed": 0}
    assert node.models()["x"]["tokens"] == {"engine": 2, "hearth": 20, "computed": 207, "saved_ms": 1_000} | causes


@pytest.mark.parametrize(("extra_tokens", "level"), [(0, "INFO"), (1, "WARNING")])
def test_the_capacity_is_logged_once_and_is_a_warning_if_the_engine_caches_more(node, caplog, extra_tokens, level):
    caplog.set_level("INFO", "hearth")
    token_bytes = 144 << 10
    with AdapterClient(node.addr) as client:
        until(client.capacity_bytes)
        tokens = client.capacity_bytes() // token_bytes
        node.kill()
        with closing(EngineReporter(client, "x")) as reporter:
            reporter.cache_tokens = tokens + extra_tokens
            reporter.set_layout(EngineLayout("engine", "00000001", token_bytes=token_bytes), {})
            node.start()
            until(lambda: "the cluster holds" in caplog.text)
            reporter.set_layout(EngineLayout("engine", "00000002", token_bytes=token_bytes), {})
            until(lambda: node.models()["x"]["layouts"] == 2)
    (record,) = [record for record in caplog.records if "the cluster holds" in record.message]
    assert record.levelname == level
    assert f"the cluster holds {tokens:,} tokens of x" in record.message
    assert ("--nvme-capacity" in record.message) == (level == "WARNING")


def test_a_refused_report_is_logged(start, caplog):
    start("x", 1, "1").set_layout(EngineLayout("engine", "00000001", hashing=PrefixHashing("sglang_sha256", 0)), {})
    until(lambda: "refuses the reports" in caplog.text and "number of tokens" in caplog.text)


def test_the_thread_ends_with_its_reporter(node):
    with AdapterClient(node.addr) as client:
        thread = EngineReporter(client, "x")._thread
        until(lambda: gc.collect() >= 0 and not thread.is_alive())


def test_a_served_name_has_no_secret_of_a_url():
    assert without_secrets("s3://user:secret@bucket/model?token=secret") == "s3://bucket/model"
    assert without_secrets("org/model@v1?") == "org/model@v1?"


def test_names_beyond_the_limits_of_a_report_are_a_finding_and_the_others_work(node):
    aliases = ["x", "", "long" * 100, "s3://user:secret@bucket/model", *(f"alias-{number}" for number in range(20))]
    address = ServingAddress("::", 8_001)
    with AdapterClient(node.addr) as client:
        with closing(EngineReporter(client, "x", list_aliases=lambda: aliases, address=address, engine_id="id")) as reporter:
            reporter.set_layout(layout(1), {})
            until(lambda: node.models().get("x", {}).get("layouts"))
            until(lambda: "does not know 7 of its served names" in node.findings().get("engine_limited", ""))
            assert "127.0.0.1:8001" in node.findings()["engine_limited"]
    for name in ("s3://bucket/model", "alias-13"):
        node.purge(name)
