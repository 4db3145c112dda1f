"""A run's prompts, and the reference outputs from engines without a store."""

import hashlib
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum
from importlib.metadata import version
from pathlib import Path
from random import Random
from typing import Any

from ... import RunError, log
from ...engines import Engine, EngineGroup, write_tiny_model
from ...network import create_loopback_site
from ...processes import fetch
from ...sessions import MODEL_NAME
from ...stores import Store, StoreSettings

SESSION_COUNT = 36
STORED_TOKENS = 1_024
"""The first-turn tokens that every store can keep: four Hearth segments or LMCache chunks."""
FIRST_TURN_TOKENS = STORED_TOKENS + 8
"""With this length, Hearth needs no end-of-prompt snapshot, so all stores keep the same tokens."""
SECOND_TURN_TOKENS = FIRST_TURN_TOKENS + 256
"""A second turn adds a segment, so that engines also write to the store during an event."""
ANSWER_TOKENS = 4
CONTEXT_TOKENS = 1_344
CACHE_TOKENS = 3 * CONTEXT_TOKENS
"""An engine's prefix cache size. It evicts a first turn long before the second one arrives."""
PROMPT_TOKEN_IDS = range(2, 100)
TIE_LOGPROB = 0.02
"""If the two likeliest tokens are closer than this, rounding may decide between them, also without a store."""
OTHER_SETTINGS = ("--hf-overrides", json.dumps({"rope_parameters": {"rope_type": "default", "rope_theta": 1_000_000.0}}))
"""Operators change the positional encoding like this to serve longer prompts."""


class Variant(Enum):
    """What an engine computes with. Each variant produces different outputs and different blocks."""

    FIRST = "first"
    NEW_WEIGHTS = "new-weights"
    OTHER_SETTINGS = "other-settings"


def generate_prompt(seed: str, length: int) -> list[int]:
    """Returns random tokens. A longer prompt of the same seed continues a shorter one."""
    return Random(seed).choices(PROMPT_TOKEN_IDS, k=length)


def generate_turn(session: int, length: int) -> list[int]:
    """Returns the prompt of a session's first or second turn."""
    return generate_prompt(f"session {session}", length)


def complete(engine: Engine, prompt: list[int], timeout_s: float, fields: dict[str, Any]) -> dict[str, Any]:
    """Returns an engine's greedy completion, which has the output's `token_ids`. Raises `OSError` if the request fails."""
    sampling = {"temperature": 0, "max_tokens": ANSWER_TOKENS, "ignore_eos": True, "return_token_ids": True}
    request = {"model": MODEL_NAME, "prompt": prompt} | sampling | fields
    response = json.loads(fetch(f"{engine.url}/v1/completions", request, timeout_s=timeout_s))
    return response["choices"][0]


@dataclass(frozen=True)
class Oracle:
    """The models, and the correct outputs for the second turns."""

    first_model: Path
    new_model: Path
    """A model that differs from `first_model` only in its weights."""
    answers: dict[Variant, list[list[int]]]
    """The tokens with which each session's output must start."""

    @staticmethod
    def create(folder: Path, answers_folder: Path) -> "Oracle":
        """Writes the models to `folder`. Queries engines for the reference outputs, unless `answers_folder` has them already."""
        first_model = Path(write_tiny_model(folder / "first"))
        new_model = Path(write_tiny_model(folder / "new", seed=1))
        # The outputs depend on the engine, the models, and this module's prompts and settings.
        digest = hashlib.sha256(version("vllm").encode())
        for path in [Path(__file__), *sorted(first_model.iterdir()), *sorted(new_model.iterdir())]:
            digest.update(path.read_bytes())
        answers_path = answers_folder / f"answers-{digest.hexdigest()[:8]}.json"

        if not answers_path.exists():
            log("asking engines without a store for the right answers")
            answers_path.write_text(json.dumps(ask_all_variants(first_model, new_model)))
        answers = {Variant(name): tokens for name, tokens in json.loads(answers_path.read_text()).items()}
        oracle = Oracle(first_model, new_model, answers)
        oracle._check_variants_differ()
        return oracle

    def is_right(self, variant: Variant, session: int, answer: list[int]) -> bool:
        """Returns whether an engine with this variant could have produced this output without a store."""
        expected = self.answers[variant][session]
        return answer[: len(expected)] == expected

    def _check_variants_differ(self) -> None:
        """Raises `RunError` if the outputs could not reveal that an engine used another variant's blocks."""
        for variant in (Variant.NEW_WEIGHTS, Variant.OTHER_SETTINGS):
            equal_count = sum(self.is_right(variant, *answer) for answer in enumerate(self.answers[Variant.FIRST]))
            if equal_count > SESSION_COUNT // 4:
                raise RunError(f"{equal_count} answers of the variant {variant.value} equal those of the first model")


def ask_all_variants(first_model: Path, new_model: Path) -> dict[str, list[list[int]]]:
    """Starts an engine for each variant, and returns its outputs, keyed by variant name."""
    variants = {
        Variant.FIRST: (first_model, ()),
        Variant.NEW_WEIGHTS: (new_model, ()),
        Variant.OTHER_SETTINGS: (first_model, OTHER_SETTINGS),
    }
    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        asked = {}
        for variant, (model, options) in variants.items():
            no_store = Store(create_loopback_site(cleanup, host_count=1), StoreSettings(memory_bytes=0))
            group = EngineGroup(no_store, str(model), CACHE_TOKENS, CONTEXT_TOKENS, options)
            group.start(group.add())
            asked[variant] = pool.submit(ask_second_turns, group.engines[0])
        return {variant.value: future.result() for variant, future in asked.items()}


def ask_second_turns(engine: Engine) -> list[list[int]]:
    """Returns the output for each second turn, up to its first token that rounding could change."""
    answers = []
    for session in range(SESSION_COUNT):
        fields = {"logprobs": 2, "return_tokens_as_token_ids": True}
        completion = complete(engine, generate_turn(session, SECOND_TURN_TOKENS), timeout_s=600, fields=fields)
        certain_tokens = []
        for token, candidates in zip(completion["token_ids"], completion["logprobs"]["top_logprobs"], strict=True):
            best, second = sorted(candidates.values(), reverse=True)[:2]
            if best - second < TIE_LOGPROB:
                break
            certain_tokens.append(token)
        answers.append(certain_tokens)
    return answers
