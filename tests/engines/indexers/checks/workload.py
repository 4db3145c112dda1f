"""A seeded workload of many engines, during which all indexers receive the same queries."""

from dataclasses import dataclass, field
from random import Random
from typing import Any

from ..engines import prompts
from ..engines.cache import Cache
from ..engines.events import GPU, LOWER, Batch, Event
from ..engines.fleet import Fleet, Rank, fleet
from ..engines.prompts import Prompt
from ..engines.publisher import ArrayPublisher, Publisher, VllmPublisher
from ..servers import Indexer
from .compare import ComparisonResult, compare

HASHED = "/query_by_hash"
TOKENS = "/query"


@dataclass(frozen=True)
class Options:
    """The size of the workload."""

    seed: int
    chains: int
    """Number per model."""
    rounds: int
    steps: int
    """Number of changes of each rank per round."""


@dataclass(frozen=True)
class Model:
    """A model and its engines."""

    name: str
    block_size: int
    loras: list[str | None]
    evicts_parents: bool
    """Whether engines evict blocks that have successors."""
    instances: int
    ranks: int
    salts: list[str | None] = field(default_factory=lambda: [None])
    offloads: bool = True
    """Whether engines have tiers below GPU memory."""


MODELS = [
    Model("tails", 16, [None], evicts_parents=False, instances=3, ranks=2),
    Model("heads", 4, [None], evicts_parents=True, instances=3, ranks=1),
    Model("adapters", 8, [None, "sql", "chat"], evicts_parents=False, instances=2, ranks=2),
    Model("large", 128, [None, "sql"], evicts_parents=True, instances=1, ranks=3),
    # Without lower tiers, because of `differences.salts_go_with_any_tier`.
    Model("salts", 16, [None, "sql"], evicts_parents=False, instances=3, ranks=1, salts=[None, "a", "b"], offloads=False),
]


def run(options: Options, vllm: Any, hearth: Indexer, exact: Indexer, concurrent: Indexer) -> ComparisonResult:
    """Runs the workload and returns the results of the comparisons.

    `exact` is Dynamo's indexer with one thread, `concurrent` the one with several. The latter is not compared if blocks
    with successors are evicted, because of `differences.blocks_of_a_wrong_worker`.
    """
    random = Random(options.seed)
    result = ComparisonResult()
    with fleet([hearth, exact, concurrent]) as engines:
        model_prompts = {
            model.name: prompts.draw_prompts(random, options.chains, model.block_size, model.loras, model.salts)
            for model in MODELS
        }
        for model in MODELS:
            _start(engines, model, random, vllm)
        # Half of the ranks are registered late, so that indexers must request their earlier events.
        late = [rank for rank in engines.ranks if rank.instance % 2 == 0]
        _register(engines, [rank for rank in engines.ranks if rank not in late])
        for round_number in range(options.rounds):
            for model in MODELS:
                for rank in _ranks_of(engines, model):
                    _run_steps(rank, model, model_prompts[model.name], random, options.steps)
            if round_number == 0:
                _register(engines, late)
            engines.settle(random)
            for model in MODELS:
                ranks = _ranks_of(engines, model)
                asked = model_prompts[model.name]
                dynamos = [exact] if model.evicts_parents else [exact, concurrent]
                for dynamo in dynamos:
                    compare_prompts(result, hearth, dynamo, ranks, model, asked, random)
    return result


def _register(engines: Fleet, ranks: list[Rank]) -> None:
    for rank in ranks:
        # The first rank represents all that share its publisher.
        if not rank.shares_publisher or rank.rank == 0:
            engines.register(rank)


def _ranks_of(engines: Fleet, model: Model) -> list[Rank]:
    return [rank for rank in engines.ranks if rank.model == model.name]


def _start(engines: Fleet, model: Model, random: Random, vllm: Any) -> None:
    """Starts a model's engines. In some, each rank has its own publisher, as in vLLM; in others, all ranks share one
    with the older array format."""
    # All engines of a model use the same hashes, because Dynamo's index has one hash per block.
    mask = random.getrandbits(64)
    for _ in range(model.instances):
        instance = 1 + max((rank.instance for rank in engines.ranks), default=0)
        has_vllm_publisher = instance % 3 != 0
        shared = ArrayPublisher() if not has_vllm_publisher else None
        for number in range(model.ranks):
            publisher: Publisher = shared or VllmPublisher(vllm, number)
            rank = Rank(instance, number, model.name, model.block_size, publisher, Cache(mask))
            rank.shares_publisher = not has_vllm_publisher
            engines.ranks.append(rank)


def _run_steps(rank: Rank, model: Model, model_prompts: list[Prompt], random: Random, steps: int) -> None:
    """Runs some steps of a rank, which compute prompts and evict blocks."""
    for _ in range(steps):
        events: list[Event] = []
        for _ in range(random.randint(1, 3)):
            events += _change(rank.cache, model, model_prompts, random)
        if isinstance(rank.publisher, VllmPublisher) and random.random() < 0.1:
            events += rank.cache.window_events(random.choice(model_prompts), random)
        if events and isinstance(rank.publisher, ArrayPublisher) and random.random() < 0.1:
            rank.publisher.skip_batch(Batch(events, rank.rank))
        else:
            rank.publish(events)


def _change(cache: Cache, model: Model, model_prompts: list[Prompt], random: Random) -> list[Event]:
    chosen = random.choice(model_prompts)
    weights = {"offload": 20, "drop": 6, "compute": 60, "evict": 14, "clear": 0.3}
    if not model.offloads:
        weights |= {"offload": 0, "drop": 0}
    (change,) = random.choices(list(weights), list(weights.values()))
    match change:
        case "compute":
            blocks = random.randint(1, len(chosen.blocks))
            return cache.compute(chosen, blocks, random.randint(0, blocks))
        case "offload":
            return cache.offload(chosen, random, random.choice(LOWER))
        case "evict":
            return cache.evict(random, GPU, random.randint(1, 6), with_followers=model.evicts_parents)
        case "drop":
            return cache.evict(random, random.choice(LOWER), random.randint(1, 6), with_followers=model.evicts_parents)
        case _:
            return cache.clear()


def compare_prompts(
    result: ComparisonResult,
    hearth: Indexer,
    dynamo: Indexer,
    ranks: list[Rank],
    model: Model,
    model_prompts: list[Prompt],
    random: Random,
) -> None:
    """Compares two indexers for prompts, their prefixes and their continuations, by tokens and by hashes."""
    # Clients compute these hashes with Dynamo's package.
    from dynamo.llm import compute_block_hash_for_seq

    for whole in model_prompts:
        tokens = whole.tokens
        if random.random() < 0.3:
            tokens = tokens[: random.randint(1, len(tokens))]
        if random.random() < 0.2:
            tokens = tokens + prompts.tokens_of(random, 2, model.block_size)
        prompt = prompts.prompt(tokens, model.block_size, whole.lora, whole.salt)

        options = {"lora_name": whole.lora, "cache_salt": whole.salt}
        request: dict[str, Any] = {"model_name": model.name, "token_ids": tokens}
        request |= {name: value for name, value in options.items() if value is not None}
        compare(result, hearth, dynamo, ranks, prompt, TOKENS, request)

        hashes = compute_block_hash_for_seq(tokens, model.block_size, lora_name=whole.lora, cache_namespace=whole.salt)
        # Dynamo expects signed integers.
        signed = [number - (1 << 64) if number >= 1 << 63 else number for number in hashes]
        request = {"model_name": model.name, "block_hashes": signed}
        compare(result, hearth, dynamo, ranks, prompt, HASHED, request)
