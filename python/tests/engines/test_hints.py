"""Tests of the hints that engines receive with requests."""

import logging
from types import SimpleNamespace
from typing import Any

import pytest

import hearth
from hearth.engine import hints
from hearth.engine.hints import FinishedHints, Hints, Retention, envelope_of
from hearth_testkit import until

BLOCK_TOKENS = 16


def envelope(action: str, version: str = "1.0", **payload: Any) -> Any:
    """Returns an envelope with one action."""
    return SimpleNamespace(actions=[SimpleNamespace(action_type=action, action_version=version, payload=payload)])


def test_a_retention_applies_to_the_blocks_that_end_in_its_range():
    ranges = [{"token_end": 47, "priority": 90}, {"token_start": 63, "token_end": 79, "priority": 10, "duration_ms": 5}]
    retain = Hints(envelope("kv.retain", ranges=ranges))
    assert list(retain.retentions(0, 6, BLOCK_TOKENS)) == [
        (0, 2, Retention(90)),
        (2, 3, Retention()),
        (3, 4, Retention(10, 5)),
        (4, 6, Retention()),
    ]
    assert list(Hints(None).retentions(2, 6, BLOCK_TOKENS)) == [(2, 6, Retention())]


@pytest.mark.parametrize(("action", "first"), [("kv.pin", 1), ("kv.prefetch", 1), ("kv.demote", 2)])
def test_a_range_within_a_segment_protects_it_and_never_demotes_it(action, first):
    (hint,) = Hints(envelope(action, token_start=300, token_end=400))
    assert hint.blocks(256) == slice(first, 2)


@pytest.mark.parametrize(
    ("invalid", "message"),
    [
        (envelope("kv.retain", priority=101), "priority is 101; use a whole number from 0 to 100"),
        (envelope("retain", priority="high"), "priority is 'high'"),
        (envelope("kv.pin", duration_ms=-1), "duration_ms is -1"),
        (envelope("kv.prefetch", tier="gpu"), "the tier is 'gpu'"),
        (envelope("kv.pin", request="a"), "only demote compares requests"),
        (envelope("hearth.load", urgency="now"), "the urgency is 'now'"),
        (envelope("kv.demote", version="2.0"), "version '2.0'"),
        (envelope("kv.retain", ranges=7), "retain is invalid"),
        (envelope("kv.retain", ranges={"token_end": 1}), "retain is invalid"),
    ],
    ids=str,
)
def test_an_invalid_hint_is_reported_once_and_ignored(invalid, message, caplog, monkeypatch):
    monkeypatch.setattr(hints, "_reported", set())
    with caplog.at_level(logging.WARNING):
        assert not Hints(invalid) and not Hints(invalid)
    assert caplog.text.count(message) == 1


def test_hints_of_finished_requests_reach_the_store(client, blocks, caplog, monkeypatch):
    monkeypatch.setattr(hints, "_reported", set())
    keys, put = blocks(4)
    client.put_from(keys, put)
    done: list[tuple[str, int, bool]] = []

    class Recording:
        """Executes calls with the client and records them."""

        parts = 1

        def __getattr__(self, name: str) -> Any:
            def call(keys: list[bytes], **options: Any) -> Any:
                results = getattr(client, name)(keys, **options)
                if isinstance(results, hearth.Job):
                    done.append((name, len(keys), all(results.result())))
                return results

            return call

    finished = FinishedHints(10_000, print)
    for hint in (
        envelope("kv.retain", priority=80, duration_ms=60_000),
        envelope("kv.pin", duration_ms=5_000, token_end=2 * BLOCK_TOKENS),
        envelope("kv.prefetch", delay_ms=300),
        envelope("kv.demote", token_start=BLOCK_TOKENS),
        envelope("kv.share", token_end=BLOCK_TOKENS),
    ):
        finished.execute(Hints(hint), Recording(), keys, BLOCK_TOKENS)
    until(lambda: len(done) == 5)
    assert sorted(done) == [
        ("submit_demote", 3, True),
        ("submit_pin", 2, True),
        ("submit_prefetch", 1, True),
        ("submit_prefetch", 4, True),
        ("submit_retain", 4, True),
    ]
    # The native library may also log, for example about a slow node.
    assert not [record for record in caplog.records if record.module == "hints"]
    finished.close()

    # A hint waits for a missing block until the timeout.
    finished = FinishedHints(2_000, print)
    finished.execute(Hints(envelope("kv.prefetch")), client, [bytes(32)], BLOCK_TOKENS)
    until(lambda: "no effect on some blocks: not_stored" in caplog.text)
    finished.close()


def test_blocks_that_the_next_request_lacks_are_demoted(client, blocks):
    keys, put = blocks(6)
    client.put_from(keys, put)
    demoted: list[list[bytes]] = []

    class Recording:
        """Records the demoted blocks."""

        parts = 1

        def exists(self, keys: list[bytes], *, is_use: bool) -> list[bool]:
            assert not is_use, "a poll must not delay the eviction of a block"
            return client.exists(keys, is_use=is_use)

        def submit_demote(self, keys: list[bytes], **options: Any) -> Any:
            demoted.append(keys)
            return client.submit_demote(keys, **options)

    finished = FinishedHints(2_000, print)

    def finish(keys: list[bytes], group: int = 0, **names: Any) -> None:
        finished.execute(Hints(envelope("kv.demote", **names)), Recording(), keys, BLOCK_TOKENS, group)

    finish(keys[:4], request="a")
    finish(keys[:4], group=1, request="a")
    # The template has dropped the blocks 2 and 3.
    finish(keys[:2] + keys[4:5], request="b", previous="a")
    finish(keys[:4], request="c", previous="unknown")
    until(lambda: demoted)
    finish(keys[:2] + keys[4:], previous="b")
    finish(keys[:1], previous="c")
    until(lambda: len(demoted) == 2)
    assert demoted == [keys[2:4], keys[1:4]]
    # A request of any session demotes a finished subagent, except for its instructions, also with many sessions between.
    finish(keys[:4], request="subagent", token_start=2 * BLOCK_TOKENS)
    for session in range(2_000):
        finish(keys[4:], request=str(session))
    finish(keys[4:], previous="subagent")
    until(lambda: demoted[2:] == [keys[2:4]])
    # The last request of a session may be shorter than a block.
    finish(keys[:3], request="closed")
    finish([], previous="closed")
    until(lambda: demoted[3:] == [keys[:3]])
    finished.close()


def test_an_envelope_can_be_a_parameter_of_the_request():
    action = {"action_id": "1", "action_type": "kv.retain", "action_version": "1.0", "payload": {"priority": 70}}
    (hint,) = Hints(envelope_of({"protocol_version": "1.0", "message_id": "1", "actions": [action]}))
    assert (hint.action, hint.priority) == ("retain", 70)
    assert envelope_of({"actions": 3}) is None
