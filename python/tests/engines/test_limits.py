"""Tests that the package's copies of the protocol's limits agree with the originals in `proto/src/limits`."""

import re
from pathlib import Path

import pytest

from hearth import client
from hearth.engine import hints

LIMITS_DIR = Path(__file__).parents[3] / "proto/src/limits"


def protocol_limit(name: str) -> int:
    """Returns the value of a Rust constant that consists of numbers, products and shifts."""
    source = "".join(file.read_text() for file in LIMITS_DIR.glob("*.rs"))
    definition = re.search(rf"pub const {name}: \w+ = ([\d_ *<]+);", source)
    assert definition, f"{name} is missing, or is not defined by numbers alone"
    return eval(definition[1])


@pytest.mark.parametrize(
    ("name", "copy"),
    [
        ("CALL_DEADLINE_MS_DEFAULT", client.DEADLINE_MS_DEFAULT),
        ("CALL_DEADLINE_MS_MAX", client.DEADLINE_MS_MAX),
        ("RETENTION_MS_MAX", hints.DURATION_MS_MAX),
        ("CHAIN_BLOCKS_MAX", client.KEYS_MAX),
        ("SEGMENT_PARTS_MAX", client.PARTS_MAX),
        ("BLOCK_BYTES_MAX", client.BLOCK_BYTES_MAX),
    ],
)
def test_a_copy_equals_the_limit_of_the_protocol(name: str, copy: int):
    assert copy == protocol_limit(name)
