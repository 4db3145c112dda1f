"""A plugin for pytest that fails a run in which every test was skipped. pytest itself fails only if it finds no test."""

import pytest


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if exitstatus == pytest.ExitCode.OK and not reporter.stats.get("passed") and not session.config.option.collectonly:
        reporter.write_line("no test has run, because all were skipped")
        session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED
