"""The examples that need no engine, and checks of the other examples that take no time."""

import shlex

import pytest
from pages import ROOT, Guide
from substitutions import GUIDES, PYTHON, QUICKSTART, README
from terminals import Terminals

pytestmark = pytest.mark.environment("python")


@pytest.mark.parametrize("guide", GUIDES, ids=lambda guide: guide.path)
def test_a_guide_has_an_example_that_its_substitutions_match(guide: Guide):
    assert guide.read_blocks()


def test_every_page_of_an_integration_with_commands_is_tested():
    tested = {ROOT / guide.path for guide in GUIDES}
    for page in (ROOT / "docs/integrations").glob("*.md"):
        if "```sh" in page.read_text():
            assert page in tested


@pytest.mark.usefixtures("node")
def test_the_quickstart_starts_a_node(terminals: Terminals):
    _install, _start_node, show_status, *_ = QUICKSTART.read_blocks()
    terminals.wait_until(lambda: " up " in terminals.run(show_status))
    terminals.wait_for_url("http://localhost:7402", "<html")


@pytest.mark.usefixtures("node")
def test_the_python_example_reads_the_blocks_that_it_has_stored(terminals: Terminals):
    (program,) = PYTHON.read_blocks()
    output = terminals.run(f"python -c {shlex.quote(program)}")
    PYTHON.check_output(output, "2 ['host', 'host', 'not_stored']")


def test_the_readme_starts_with_commands_of_the_quickstart():
    _targets_of_make, start, _program = README.read_blocks()
    quickstart_lines = (ROOT / QUICKSTART.path).read_text().splitlines()
    for line in start.splitlines():
        command = line.partition("#")[0].strip()
        assert command in quickstart_lines


@pytest.mark.usefixtures("node")
def test_the_program_in_the_readme_runs(terminals: Terminals):
    _targets_of_make, _start, program = README.read_blocks()
    terminals.run(f"python -c {shlex.quote(program)}")
