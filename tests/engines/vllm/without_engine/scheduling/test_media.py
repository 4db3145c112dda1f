"""Which media count as hashed by their content (INV-SAME). Each test has new identifiers, because names are never forgotten."""

import os
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from test_features import new_request
from test_tier import REQUESTS, asked, chunks, memory
from vllm.config import ECTransferConfig
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.v1.kv_offload.base import LookupResult
from vllm.v1.request import Request

from hearth.vllm.requests import media
from hearth.vllm.requests.frontend_media import FrontendMedia
from hearth.vllm.requests.media import ALL_TOKENS, MANY_NAMES, CallerNames, record_media, shared_tokens

__all__ = ["memory"]


@pytest.fixture
def digest() -> str:
    return os.urandom(32).hex()


def imitation_of(digest: str) -> str:
    """Returns the string that a frontend parses from a request."""
    return digest.encode().decode()


def request_of(frontend: FrontendMedia, *identifiers: str, prefix: str = "", **fields: Any) -> Request:
    """Returns a request with an image after every 100 tokens."""
    features = [
        MultiModalFeatureSpec(None, "image", prefix + identifier, PlaceholderRange(100 * number, 10), mm_hash=identifier)
        for number, identifier in enumerate(identifiers, 1)
    ]
    request = new_request([1], mm_features=features, **fields)
    frontend.add_header(request)
    return request


def frontend_with(digest: str) -> FrontendMedia:
    frontend = FrontendMedia()
    frontend.record_hashes({}, {"image": [digest]})
    return frontend


@pytest.mark.parametrize(
    ("names", "shared"),
    [({"image": [None, None]}, ALL_TOKENS), ({"image": [None, "a"]}, 200), ({"image": "a"}, 100), ({"video": ["a"]}, 100)],
    ids=str,
)
def test_a_prompt_is_shared_up_to_the_first_item_that_may_have_a_name(digest: str, names: dict, shared: int):
    frontend, identifiers = FrontendMedia(), [digest, digest[::-1]]
    frontend.record_hashes(names, {"image": identifiers})
    assert shared_tokens(request_of(frontend, *identifiers)) == shared


def test_prompts_that_differ_only_in_their_use_of_embeddings_are_not_shared():
    """vLLM gives their blocks equal hashes."""
    masks = ([True, True], [True, False])
    one, other = (new_request([0, 0], prompt_embeds=torch.zeros(2, 8), prompt_is_token_ids=mask) for mask in masks)
    assert shared_tokens(one) == shared_tokens(other) == 0


def test_a_hash_that_a_caller_sends_is_a_name(digest: str):
    assert shared_tokens(request_of(frontend_with(digest), imitation_of(digest))) == 100


def test_a_hash_is_not_trusted_after_a_refused_prompt_has_imitated_it(digest: str):
    frontend = frontend_with(digest)
    frontend.record_names({"image": [imitation_of(digest)]})
    assert shared_tokens(request_of(frontend, digest)) == 100


def test_a_running_request_stops_sharing_when_another_frontend_imitates_its_hash(digest: str):
    running = request_of(frontend_with(digest), digest)
    assert shared_tokens(running) == ALL_TOKENS
    shared_tokens(request_of(FrontendMedia(), imitation_of(digest)))
    assert shared_tokens(running) == 100


def test_only_names_that_look_like_hashes_fill_the_filter_which_is_then_reported(digest: str, monkeypatch):
    monkeypatch.setattr(media, "_encoder_names", CallerNames())
    monkeypatch.setattr(media, "NAMES_MAX", 0)
    for name, is_reported in [(digest[:32], False), (digest, True)]:
        request, reporter = request_of(FrontendMedia(), name), Mock()
        record_media(request, Mock(ec_transfer_config=None), reporter)
        assert shared_tokens(request) == 100
        assert (MANY_NAMES in reporter.set_problem.call_args.args) == is_reported


def test_external_embeddings_are_not_shared(digest: str):
    external = ECTransferConfig(ec_connector="ECExampleConnector", ec_role="ec_consumer")
    for transfer, shared in [(None, ALL_TOKENS), (external, 100)]:
        request = request_of(frontend_with(digest), digest)
        record_media(request, Mock(ec_transfer_config=transfer), Mock())
        assert shared_tokens(request) == shared


def test_an_adapter_shares_no_image_that_another_one_with_its_name_may_have_encoded(digest: str):
    for path, shared in [("/first", ALL_TOKENS), ("/first", ALL_TOKENS), ("/second", 100)]:
        request = request_of(frontend_with(digest), digest, prefix="tuned:", lora_request=LoRARequest("tuned", 1, path))
        assert shared_tokens(request) == shared


@pytest.mark.parametrize("named", ["writer", "reader"])
def test_the_tier_transfers_only_the_chunks_before_a_named_image(memory, named: str):
    hashes = [os.urandom(32) for _ in range(8)]
    contexts, stored = {role: asked([1], hashes) for role in ("writer", "reader")}, chunks(8, hashes)
    REQUESTS[contexts[named].req_id].mm_features = request_of(FrontendMedia(), "image-1").mm_features
    memory().store(contexts["writer"], stored)
    other = memory()
    other.add(contexts["reader"])
    assert other.lookup(contexts["reader"], list(stored)) == [LookupResult.HIT] * 6 + [LookupResult.MISS] * 2
