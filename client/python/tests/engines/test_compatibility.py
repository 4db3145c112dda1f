"""The comparison of engines."""

from nodes import until

import hearth
from hearth.engine.compatibility import _check, check_compatibility


def test_mismatches_are_logged_once_the_store_is_available(node, caplog):
    node.kill()
    with hearth.Client(node.addr, deadline_ms=200) as client:
        check_compatibility(client, "engine", "/models/x", {"weights": "1", "dtype": "bf16"})
        check_compatibility(client, "engine", "/data/x", {"weights": "2", "dtype": "bf16"})
        check_compatibility(client, "engine", "renamed", {"weights": "2", "dtype": "f16"})
        until(lambda: client.is_unavailable)
        node.start()
        until(lambda: "weights: " in caplog.text and "dtype: " in caplog.text)


def test_an_upgraded_engine_logs_one_mismatch(node, caplog):
    """The situation after all engines were upgraded."""
    logged = []
    with hearth.Client(node.addr, deadline_ms=10_000) as client:
        for version in (1, 2, 2):
            caplog.clear()
            _check(client, "upgraded", {"version": version})
            logged.append("version: " in caplog.text)
    assert logged == [False, True, False]
