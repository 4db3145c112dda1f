"""A decode engine with Hearth fetches as much from its prefill engine as one without. vLLM's scheduler and that of NIXL are
real. No worker runs, so each transfer ends in the step that starts it.
"""

import os
from dataclasses import replace

import pytest
import test_segments
from commands import config_of, scheduler_of, transfer_flag, with_hearth
from configuration import attention, caches_of, state
from renaming import renamed
from test_segments import StandInCore, engine, prompt, use_own_layers
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
from vllm.utils.hashing import sha256_cbor
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS

__all__ = ["engine"]

PAGE_TOKENS = 1_056
"""The length of a page of Qwen3.5-397B."""
LAYERS = {"attention": attention(page_tokens=PAGE_TOKENS), "state": state(PAGE_TOKENS)}
TURN_TOKENS = 30_000, 33_000, 36_000, 39_000
FETCHED_TOKENS = [29_999, 3_431, 3_263, 3_095]
REMOTE = {"remote_engine_id": "prefill", "remote_request_id": "request", "remote_host": "127.0.0.1", "remote_port": 1}


def fetch(scheduler: Scheduler, tokens: list[int]) -> int:
    """Serves a prompt that a prefill engine has computed. Returns the number of tokens that the engine fetches."""
    parameters = {"do_remote_prefill": True, "remote_block_ids": [[1], [1]], "tp_size": 1, **REMOTE}
    sampling = SamplingParams(max_tokens=1, extra_args={"kv_transfer_params": parameters})
    hasher = get_request_block_hasher(PAGE_TOKENS, sha256_cbor)
    request = Request(os.urandom(8).hex(), tokens, sampling, None, block_hasher=hasher)
    scheduler.add_request(request)
    fetched = 0
    while not request.is_finished():
        plan = scheduler.schedule()
        names = list(plan.num_scheduled_tokens)
        received = set()
        if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS:
            received.add(request.request_id)
            fetched = request.prefill_stats.num_external_cached_tokens
        indices = {} if HAS_GROUP_MANAGERS else {"req_id_to_index": dict.fromkeys(names, 0)}
        transfers = KVConnectorOutput(finished_recving=received)
        output = ModelRunnerOutput(names, **indices, sampled_token_ids=[[5] for _ in names], kv_connector_output=transfers)
        output.num_nans_in_logits = dict.fromkeys(names, 0)
        scheduler.update_from_output(plan, output)
    return fetched


def fetch_turns(flags: list[str]) -> list[int]:
    """Returns the tokens that an engine fetches for each turn of a conversation."""
    config, conversation = config_of(flags), prompt(TURN_TOKENS[-1])
    init_none_hash(sha256_cbor)
    scheduler = StandInCore(config, lambda: scheduler_of(config, LAYERS, tokens_max=40_000)).scheduler
    try:
        return [fetch(scheduler, conversation[:tokens]) for tokens in TURN_TOKENS]
    finally:
        scheduler.connector.shutdown()


def test_nixl_alone_fetches_only_the_new_tokens():
    assert fetch_turns(transfer_flag("NixlConnector", "kv_consumer")) == FETCHED_TOKENS


@pytest.mark.parametrize("role", ["kv_consumer", "kv_both"])
def test_hearth_adds_no_token_to_them(cluster, monkeypatch, caplog, role: str):
    use_own_layers(monkeypatch)
    assert fetch_turns(with_hearth(cluster[0], transfer_flag("NixlConnector", role))) == FETCHED_TOKENS
    assert "without the store" not in caplog.text


@pytest.mark.parametrize("name", ["wait_for_save", "collective_rpc"], ids=["substitute", "turned off"])
def test_an_adapter_that_does_not_work_adds_none_either(cluster, caplog, name: str):
    with renamed("vllm", name):
        assert fetch_turns(with_hearth(cluster[0], transfer_flag("NixlConnector"))) == FETCHED_TOKENS
    assert "without the store" in caplog.text


@pytest.mark.parametrize(
    ("role", "model", "loaded"), [("kv_consumer", "states", 0), ("kv_consumer", "two KV heads", 592), ("kv_both", "states", 592)]
)
def test_a_member_loads_unless_a_hit_may_lack_its_state(engine, monkeypatch, role: str, model: str, loaded: int):
    tokens = prompt(600)
    engine(model, ranks=1).serve(tokens)

    def nest_connector(config, *arguments):
        member = vars(config.kv_transfer_config) | {"kv_role": role}
        del member["engine_id"]
        outer = {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
        config.kv_transfer_config = replace(
            config.kv_transfer_config, **outer, kv_connector_extra_config={"connectors": [member]}
        )
        return caches_of(config, *arguments)

    monkeypatch.setattr(test_segments, "caches_of", nest_connector)
    # The test's engine adds up only the counters of a single connector.
    monkeypatch.setattr(MultiConnector, "get_kv_connector_stats", lambda _: None)
    assert engine(model, ranks=1).answer(tokens) == loaded
