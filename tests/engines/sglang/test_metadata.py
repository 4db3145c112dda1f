"""The hints that SGLang passes to its storage backend since 1.0."""

from unittest.mock import patch

from engine import hashes_of, prompt
from models import PAGE_TOKENS
from sglang.srt.mem_cache.hicache_storage import PoolName

from hearth import Client
from hearth.sglang.host_pool import key_of
from hearth_testkit import until


def envelope(action, **payload):
    from sglang.srt.managers.kv_hints import decode_kv_hints_envelope

    actions = [{"action_id": "1", "action_type": action, "action_version": "1.0", "payload": payload}]
    return decode_kv_hints_envelope({"protocol_version": "1.0", "message_id": "1", "actions": actions})


def spy(method):
    return patch.object(Client, method, autospec=True, side_effect=getattr(Client, method))


def test_a_hint_sets_the_urgency_of_loads(engine):
    tokens = prompt()
    stored = engine().save(tokens)
    with spy("submit_get") as get:
        assert engine().load(tokens, kv_hints=envelope("hearth.load", urgency="urgent")) == stored
    assert "urgent" in [call.kwargs.get("urgency") for call in get.call_args_list]


def test_a_hint_retains_pages_that_are_stored_after_the_lookup(engine):
    tokens, ours = prompt(), engine()
    pool = ours.controller.storage_backend._pools[PoolName.KV]
    with spy("submit_retain") as retain:
        ours.load(tokens, kv_hints=envelope("kv.retain", priority=80, token_end=2 * PAGE_TOKENS))
        ours.save(tokens)
        until(lambda: retain.call_count == pool.blocks)
    assert {key for call in retain.call_args_list for key in call.args[1]} == set(map(key_of, hashes_of(tokens)[:2]))
    assert retain.call_args.kwargs["priority"] == 80
