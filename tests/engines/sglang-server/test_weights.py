"""A server never loads pages that other weights have computed. The server without a store receives the same changes."""

import shutil
from collections.abc import Iterator

import pytest
from deployment import STORED_TOKENS, Deployment, new_prompt
from server import MODEL

from hearth_testkit import until

WEIGHTS_FILE = "model.safetensors"


@pytest.fixture(autouse=True)
def restore_weights(deployment: Deployment) -> Iterator[None]:
    yield
    shutil.copy(deployment.original_model / WEIGHTS_FILE, deployment.second.model)
    for server in deployment.servers.values():
        server.update_weights(deployment.original_model)


def test_an_updated_engine_shares_pages_only_with_engines_that_have_the_same_weights(deployment: Deployment):
    first, second = deployment.first, deployment.second
    prompt = deployment.store_new_prompt(first)
    original_answer = deployment.check_loaded(second, prompt)

    second.update_weights(deployment.changed_model)
    deployment.reference.update_weights(deployment.changed_model)
    changed_answer = deployment.check_computed(second, prompt)
    assert changed_answer.tokens != original_answer.tokens

    first.update_weights(deployment.changed_model)
    deployment.check_loaded(second, deployment.store_new_prompt(first))


def test_an_engine_that_returns_to_its_former_weights_loads_their_pages(deployment: Deployment):
    server = deployment.second
    prompt = deployment.store_new_prompt(deployment.first)
    server.update_weights(deployment.changed_model)
    assert server.complete(prompt).loaded_tokens == 0
    deployment.wait_until_stored(prompt, weights_count=2)

    server.update_weights(deployment.original_model)
    deployment.check_loaded(server, prompt)


def test_an_update_without_a_flush_stores_no_pages_that_depend_on_the_former_weights(deployment: Deployment):
    first, second = deployment.first, deployment.second
    first_turn = deployment.store_new_prompt(first)
    second_turn = first_turn + new_prompt()
    first.update_weights(deployment.changed_model, flush_cache=False)
    # SGLang computes the pages of the second turn from the former pages of the first turn.
    assert first.complete(second_turn).own_tokens == STORED_TOKENS
    # A flush succeeds only after the saves have ended.
    first.flush()

    second.update_weights(deployment.changed_model)
    deployment.reference.update_weights(deployment.changed_model)
    # With the right pages of the first turn in Hearth, a load would continue with any page of the second turn.
    deployment.check_computed(second, first_turn)
    second.flush()
    assert deployment.check_answer(second, second_turn).loaded_tokens == STORED_TOKENS


def test_an_engine_that_restarts_with_other_weights_at_the_same_path_loads_no_former_pages(deployment: Deployment):
    server = deployment.second
    prompt = deployment.store_new_prompt(server)
    server.kill()
    shutil.copy(deployment.changed_model / WEIGHTS_FILE, server.model)
    server.start()
    server.wait()
    deployment.reference.update_weights(deployment.changed_model)
    deployment.check_computed(server, prompt)

    # The miss is due to the weights: the engine does use Hearth.
    server.flush()
    deployment.check_loaded(server, prompt)


def test_a_resumed_run_does_not_load_the_pages_of_its_former_version(deployment: Deployment):
    first, second = deployment.first, deployment.second
    first.post("update_weights_from_disk", model_path=str(deployment.original_model), weight_version="1")
    prompt = deployment.store_new_prompt(first)
    for server in (second, deployment.reference):
        server.post("update_weights_from_disk", model_path=str(deployment.changed_model), weight_version="1")
    assert deployment.check_computed(second, prompt).tokens != first.complete(prompt).tokens

    for server in (first, second):
        server.post("update_weights_from_disk", model_path=str(deployment.changed_model), weight_version="2")
    deployment.check_loaded(second, deployment.store_new_prompt(first))


def test_after_a_purge_engines_are_flushed_one_at_a_time_and_share_again(deployment: Deployment):
    first, second, node = deployment.first, deployment.second, deployment.node
    prompt = deployment.store_new_prompt(first)
    deployment.check_loaded(second, prompt)
    node.purge(MODEL)
    # After saving a new turn, an engine would also save the lost start of the conversation again.
    assert first.complete(prompt + new_prompt()).own_tokens == STORED_TOKENS
    assert {"first", "second"} <= set(node.engines_to_empty(MODEL))
    second.flush()
    until(lambda: "second" not in node.engines_to_empty(MODEL))
    deployment.check_computed(second, prompt)
    first.flush()
    until(lambda: "first" not in node.engines_to_empty(MODEL))
    deployment.check_loaded(second, deployment.store_new_prompt(first))
