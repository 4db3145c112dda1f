"""Tests of the order of tiers."""

import re
from pathlib import Path

import pytest

from hearth.engine.jobs import tiers
from hearth.engine.jobs.tiers import TIERS_FASTEST_FIRST, slowest_tier

PROTOCOL = Path(__file__).parents[3] / "proto/proto/hearth/v1/directory.proto"


def test_the_tiers_are_those_of_the_protocol_in_its_order() -> None:
    names = re.findall(r"TIER_(\w+) = [1-9]", PROTOCOL.read_text())
    assert tuple(name.lower() for name in names) == TIERS_FASTEST_FIRST


def test_the_slowest_tier_follows_from_the_order_and_not_from_the_alphabet(monkeypatch: pytest.MonkeyPatch) -> None:
    assert slowest_tier(["host", "nvme", "host"]) == "nvme"
    monkeypatch.setattr(tiers, "TIERS_FASTEST_FIRST", (*TIERS_FASTEST_FIRST, "cold"))
    assert slowest_tier(["host", "cold", "nvme"]) == "cold"


def test_an_unknown_tier_is_an_error() -> None:
    with pytest.raises(ValueError, match="the tier 'cold' is not one of"):
        slowest_tier(["host", "cold"])
