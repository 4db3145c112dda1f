"""A tiny language model with random weights, and with a tokenizer and a chat template."""

from collections.abc import Sequence
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

SPECIAL = ["<s>", "</s>"]
TEMPLATE = "{% for message in messages %}<s>{{ message.role }}\n{{ message.content }}\n{% endfor %}<s>assistant\n"


def write_model(folder: Path, seed: int = 7, words: Sequence[str] = (), layer_count: int = 4) -> None:
    """Writes the model. Each byte of text is a token. Models with different seeds differ only in their weights.

    `words` are further tokens of the vocabulary, such as those that an engine's parsers look for.
    """
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: number for number, token in enumerate([*SPECIAL, *alphabet, *words])}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE)
    wrapped.save_pretrained(folder)
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=layer_count,
        num_attention_heads=4,
        max_position_embeddings=8_192,
        bos_token_id=0,
        eos_token_id=1,
        # With large weights, an answer depends on the whole prompt.
        initializer_range=0.2,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
