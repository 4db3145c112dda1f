"""Two engines with each recipe: one loads what the other would reuse (INV-REUSE), with the right bytes (INV-SAME).

The variable `SEED` selects other lengths of the turns than those with which the page on compatibility was written.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from random import Random

import page
import pytest
from fake_gpu.launcher import SAMPLED_TOKEN, EngineProcess, ServedPrompts
from recipes import QUICK_RECIPES, RECIPES, Recipe

SEED = os.environ.get("SEED", "")
SHORTFALL_TOKENS_MAX = 64
"""INV-REUSE: how many tokens fewer an engine may load than the first engine reuses."""
ANSWER_TOKENS = 4
ROUND_TOKENS = 256
"""A multiple of the units in which the recipes match prefixes."""
GROUP_REQUESTS = 4


@dataclass(frozen=True)
class Turn:
    """One request of a conversation."""

    prompt_tokens: int
    step_tokens_max: int
    """The limit of the prompt's tokens in one step; 0 for vLLM's own limit."""
    is_answer_kept: bool
    """Whether the next prompt has the answer unchanged. Chat templates remove reasoning."""


class Conversations:
    """Conversations with the same random turns on two engines."""

    def __init__(self, recipe: Recipe, first: EngineProcess, second: EngineProcess, random: Random) -> None:
        self._recipe = recipe
        self._first = first
        self._second = second
        self._random = random
        self._turns = draw_turns(recipe, random)
        print(self._turns)
        self._stored = self._draw_conversation()

    def stay_on_first_engine(self) -> tuple[list[int], list[int]]:
        """Serves a conversation on the first engine, and continues each turn differently on the second one.

        Returns for each later turn how many tokens of the previous prompt the first engine has in its own cache, and how many
        the second one loads.
        """
        own_tokens = []
        loaded_tokens = []
        self._serve_turn(self._first, self._stored, self._turns[0])
        for previous, turn in pairwise(self._turns):
            branch = self._stored[: previous.prompt_tokens + ANSWER_TOKENS] + self._draw_tokens(20)
            loaded_tokens.append(min(self._load([branch]).reused_tokens[0], previous.prompt_tokens))
            served = self._serve_turn(self._first, self._stored, turn)
            own_tokens.append(min(served.own_tokens[0], previous.prompt_tokens))
        self._first.call("clear_cache")
        return own_tokens, loaded_tokens

    def move_between_engines(self) -> list[int]:
        """Serves each turn of a new conversation on an engine without it. Returns the tokens that each later turn loads."""
        tokens = self._draw_conversation()
        loaded_tokens = []
        for index, turn in enumerate(self._turns):
            engine = self._second if index % 2 else self._first
            loaded_tokens.append(self._serve_turn(engine, tokens, turn).reused_tokens[0])
            engine.call("clear_cache")
        return loaded_tokens[1:]

    def check_abort_and_shared_load(self) -> None:
        """Checks that an aborted load leaks no page, and that requests with one prompt load only its needed pages, once."""
        self._second.call("abort_during_load", self._stored)
        self._second.call("clear_cache")
        single = self._load([self._stored])
        assert 0 < single.counters["loaded_bytes"] <= 1.2 * single.reused_bytes[0]
        path = "portable" if self._recipe.gpu_transport == "portable" else "shm"
        assert single.counters[f"loaded_{path}_bytes"] == single.counters["loaded_bytes"]

        group = self._load([self._stored] * GROUP_REQUESTS)
        assert min(group.reused_tokens) >= single.reused_tokens[0]
        assert group.counters["loaded_bytes"] <= 1.2 * single.counters["loaded_bytes"]

    def check_that_misplaced_pages_are_found(self) -> None:
        """Checks the stamps themselves with a planted bug, after which the second engine is unusable."""
        self._second.call("plant_misplaced_pages")
        assert self._second.call("serve", [self._stored], 1).wrong_layers

    def _load(self, prompts: list[list[int]]) -> ServedPrompts:
        served = self._serve(self._second, prompts)
        self._second.call("clear_cache")
        return served

    def _serve_turn(self, engine: EngineProcess, tokens: list[int], turn: Turn) -> ServedPrompts:
        """Serves a turn beside an unrelated request."""
        engine.call("limit_steps", turn.step_tokens_max)
        return self._serve(engine, [tokens[: turn.prompt_tokens], self._draw_tokens(37)])

    def _serve(self, engine: EngineProcess, prompts: list[list[int]]) -> ServedPrompts:
        served = engine.call("serve", prompts, 1 if self._recipe.role == "prefill" else ANSWER_TOKENS)
        print(f"{len(prompts[0])} tokens: {served}")
        assert not served.wrong_layers
        return served

    def _draw_conversation(self) -> list[int]:
        """Returns the last prompt of a new conversation, which begins with all earlier prompts."""
        tokens = self._draw_tokens(self._turns[-1].prompt_tokens)
        for turn in self._turns[:-1]:
            if turn.is_answer_kept:
                tokens[turn.prompt_tokens : turn.prompt_tokens + ANSWER_TOKENS] = [SAMPLED_TOKEN] * ANSWER_TOKENS
        return tokens

    def _draw_tokens(self, count: int) -> list[int]:
        return self._random.choices(range(1_000, 100_000), k=count)


def draw_turns(recipe: Recipe, random: Random) -> list[Turn]:
    """Returns turns that add few and many tokens. Three of them end just before, at and just after the end of a unit."""
    lengths = [recipe.first_prompt_tokens + random.randrange(1_000)]
    for offset in random.sample([-2, 0, 1], k=3):
        lengths.append((round(lengths[-1] / ROUND_TOKENS) + 1) * ROUND_TOKENS + offset)
    for added_tokens_max in [*random.sample([60, 2_500], k=2), 300]:
        lengths.append(lengths[-1] + random.randint(added_tokens_max // 4, added_tokens_max))

    turns = []
    for length in lengths:
        # The first prompt is computed in the longest steps.
        step_tokens_max = random.choice([0, random.randint(100, 1_000)]) if turns else 0
        # With a draft model, the last hash of a prompt that ends with a unit includes the first token of its answer.
        is_answer_kept = random.random() < 0.75 or length % ROUND_TOKENS == 0
        turns.append(Turn(length, step_tokens_max, is_answer_kept))
    return turns


def check_reuse(own_tokens: list[int], loaded_tokens: list[int]) -> None:
    for own, loaded in zip(own_tokens, loaded_tokens, strict=True):
        assert own > SHORTFALL_TOKENS_MAX, "the engine's own cache is no oracle"
        assert loaded >= own - SHORTFALL_TOKENS_MAX, f"the own cache has {own_tokens}, but Hearth loads {loaded_tokens}"


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.quick if name in QUICK_RECIPES else ()) for name in RECIPES]
)
def test_another_engine_loads_what_the_first_would_reuse(name: str, start_engine: Callable[..., EngineProcess]):
    recipe = RECIPES[name]
    first = start_engine(recipe)
    second = start_engine(recipe, "kv_consumer" if recipe.role == "decode" else "kv_both")
    description = first.call("describe")
    if recipe.backend:
        assert recipe.backend in description["backends"]

    conversations = Conversations(recipe, first, second, Random(name + SEED))
    own_tokens, loaded_tokens = conversations.stay_on_first_engine()
    check_reuse(own_tokens, loaded_tokens)
    if recipe.role != "decode":
        check_reuse(own_tokens, conversations.move_between_engines())
    conversations.check_abort_and_shared_load()
    conversations.check_that_misplaced_pages_are_found()
    if not SEED:
        page.check_row(name, description, sum(own_tokens), sum(loaded_tokens))


@pytest.mark.quick
def test_the_page_lists_exactly_the_recipes():
    assert list(page.read_rows()) == list(RECIPES)
