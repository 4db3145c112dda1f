"""Servers load the pages that Hearth has, and answer like a server without a store, also while the node stalls."""

import json

from deployment import STORED_TOKENS, Deployment, new_prompt
from server import ANSWER_SECONDS_MAX, PAGE_TOKENS, Server

from hearth_testkit import until
from hearth_testkit.faulty_hook import NAN_SUFFIX

VERIFIED_TOKENS = 2_048
"""The complete pages in a prompt of `hearth verify`."""


def test_a_second_engine_loads_what_the_first_has_computed(deployment: Deployment):
    prompt = deployment.store_new_prompt(deployment.first)
    deployment.check_loaded(deployment.second, prompt)


def test_an_engine_loads_only_the_pages_that_its_own_cache_lacks(deployment: Deployment):
    first_turn = deployment.store_new_prompt(deployment.second)
    second_turn = first_turn + new_prompt()
    assert deployment.check_answer(deployment.first, second_turn).own_tokens == 0
    deployment.wait_until_stored(second_turn)

    answer = deployment.check_answer(deployment.second, second_turn)
    assert answer.own_tokens == STORED_TOKENS
    assert answer.loaded_tokens == STORED_TOKENS


def test_a_prompt_that_branches_loads_only_the_common_pages(deployment: Deployment):
    prompt = deployment.store_new_prompt(deployment.first)
    branch = prompt[: 5 * PAGE_TOKENS + 10] + new_prompt()
    assert deployment.check_answer(deployment.second, branch).loaded_tokens == 5 * PAGE_TOKENS


def test_pages_with_nan_stay_in_their_engine_which_keeps_serving(deployment: Deployment):
    faulty, prompt = deployment.first, new_prompt()
    faulty.post("generate", input_ids=prompt + NAN_SUFFIX, sampling_params={"temperature": 0, "max_new_tokens": 1})
    until(lambda: "has computed NaN" in str(deployment.node.findings()), ANSWER_SECONDS_MAX)
    deployment.check_computed(deployment.second, prompt)
    faulty.flush()
    deployment.check_loaded(deployment.second, deployment.store_new_prompt(faulty))


def test_a_killed_engine_loads_its_prompt_after_the_restart(deployment: Deployment):
    server = deployment.second
    prompt = deployment.store_new_prompt(server)
    server.kill()
    server.start()
    server.wait()
    deployment.check_loaded(server, prompt)


def test_an_engine_computes_while_the_node_stalls_and_uses_it_again_afterwards(deployment: Deployment):
    first, second = deployment.first, deployment.second
    stored_before = deployment.store_new_prompt(second)
    # Without this load, the stall could hit an engine that has not connected yet.
    until(lambda: loads_after_a_flush(deployment, first, stored_before), ANSWER_SECONDS_MAX)
    first.flush()

    computed_in_stall = new_prompt()
    with deployment.stalled_node():
        deployment.check_computed(first, stored_before)
        deployment.check_computed(first, computed_in_stall)

    # The saves of this prompt may have timed out, but the pages that have arrived must be right.
    deployment.check_answer(second, computed_in_stall)
    until(lambda: loads_after_a_flush(deployment, first, stored_before), ANSWER_SECONDS_MAX)
    stored_afterwards = deployment.store_new_prompt(first)
    deployment.check_loaded(second, stored_afterwards)


def test_verify_lets_a_second_engine_load_the_prompt(deployment: Deployment):
    loaded_before = deployment.second.cached_tokens("storage")
    output = deployment.run_hearth("verify", deployment.first.url, "--second", deployment.second.url, "-o", "json")
    assert json.loads(output)["stored_tokens"] == VERIFIED_TOKENS
    assert deployment.second.cached_tokens("storage") - loaded_before == VERIFIED_TOKENS


def loads_after_a_flush(deployment: Deployment, server: Server, prompt: list[int]) -> bool:
    """Returns whether a server with empty caches loads the whole prompt. The answer must be right in either case."""
    server.flush()
    return deployment.check_answer(server, prompt).loaded_tokens == STORED_TOKENS
