"""Random prompts with common prefixes."""

import hashlib
from dataclasses import dataclass
from random import Random

BLOCKS_MAX = 24


@dataclass(frozen=True)
class Prompt:
    """The tokens of complete blocks, and an id for each block that depends on its whole prefix and on the adapter."""

    tokens: list[int]
    block_size: int
    lora: str | None
    salt: str | None
    blocks: list[int]

    def span(self, first: int, end: int) -> list[int]:
        """Returns the tokens of a range of blocks."""
        return self.tokens[first * self.block_size : end * self.block_size]


def prompt(tokens: list[int], block_size: int, lora: str | None = None, salt: str | None = None) -> Prompt:
    """Creates a prompt. Tokens after the last complete block are ignored."""
    blocks = []
    prefix_hash = repr((lora, salt)).encode()
    for first in range(0, len(tokens) // block_size * block_size, block_size):
        block_bytes = repr(tokens[first : first + block_size]).encode()
        prefix_hash = hashlib.blake2b(prefix_hash + block_bytes, digest_size=8).digest()
        blocks.append(int.from_bytes(prefix_hash, "big"))
    return Prompt(tokens[: len(blocks) * block_size], block_size, lora, salt, blocks)


Names = list[str | None]


def draw_prompts(random: Random, count: int, block_size: int, loras: Names, salts: Names) -> list[Prompt]:
    """Returns `count` prompts. Most share a prefix with an earlier one, and some differ only in the adapter or salt."""
    prompts: list[Prompt] = []
    while len(prompts) < count:
        lora = random.choice(loras)
        salt = random.choice(salts)
        tokens: list[int] = []
        if prompts and random.random() < 0.7:
            other = random.choice(prompts)
            tokens = other.span(0, random.randint(1, len(other.blocks)))
            if random.random() < 0.8:
                lora = other.lora
                salt = other.salt
        blocks = random.randint(1, BLOCKS_MAX)
        blocks_left = max(0, BLOCKS_MAX - len(tokens) // block_size)
        tokens += tokens_of(random, min(blocks, blocks_left), block_size)
        prompts.append(prompt(tokens, block_size, lora, salt))
    return prompts


def tokens_of(random: Random, blocks: int, block_size: int) -> list[int]:
    """Returns random tokens."""
    return [random.randrange(1 << 32) for _ in range(blocks * block_size)]
