"""Writes a tiny model with random weights that understands text and images, and LoRA adapters for it."""

from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    CLIPImageProcessor,
    CLIPVisionConfig,
    LlamaConfig,
    LlavaConfig,
    LlavaForConditionalGeneration,
    LlavaProcessor,
    PreTrainedTokenizerFast,
)

SPECIAL = ["<s>", "</s>", "<image>"]
IMAGE_PIXELS = 56
PATCH_PIXELS = 14
HIDDEN = 256
LAYERS = 4
RANK = 4
TEMPLATE = (
    "{% for message in messages %}<s>{{ message.role }}\n{% if message.content is string %}{{ message.content }}"
    "{% else %}{% for part in message.content %}{% if part.type == 'text' %}{{ part.text }}{% else %}<image>{% endif %}"
    "{% endfor %}{% endif %}\n{% endfor %}{% if add_generation_prompt %}<s>assistant\n{% endif %}"
)


def write_model(folder: Path) -> None:
    """Writes the model. Each byte of text is a token."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: number for number, token in enumerate(SPECIAL + alphabet)}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    wrapped = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", extra_special_tokens={"image_token": "<image>"}
    )
    size = {"height": IMAGE_PIXELS, "width": IMAGE_PIXELS}
    images = CLIPImageProcessor(size={"shortest_edge": IMAGE_PIXELS}, crop_size=size)
    LlavaProcessor(
        images,
        wrapped,
        patch_size=PATCH_PIXELS,
        vision_feature_select_strategy="default",
        num_additional_image_tokens=1,
        chat_template=TEMPLATE,
    ).save_pretrained(folder)
    torch.manual_seed(7)
    # With large weights, an answer depends on the whole prompt.
    common = {"initializer_range": 0.2, "num_attention_heads": 4, "intermediate_size": 2 * HIDDEN}
    vision = CLIPVisionConfig(
        hidden_size=64, num_hidden_layers=2, image_size=IMAGE_PIXELS, patch_size=PATCH_PIXELS, projection_dim=64, **common
    )
    text = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=HIDDEN,
        num_hidden_layers=LAYERS,
        max_position_embeddings=8_192,
        bos_token_id=0,
        eos_token_id=1,
        **common,
    )
    config = LlavaConfig(
        vision_config=vision,
        text_config=text,
        image_token_index=SPECIAL.index("<image>"),
        image_seq_length=(IMAGE_PIXELS // PATCH_PIXELS) ** 2,
    )
    LlavaForConditionalGeneration(config).save_pretrained(folder)
    # vLLM expects the names of older versions of transformers.
    weights = load_file(folder / "model.safetensors")
    renamed = {name.replace("vision_tower.", "vision_tower.vision_model."): weight for name, weight in weights.items()}
    save_file(renamed, folder / "model.safetensors", {"format": "pt"})


def write_adapter(folder: Path, seed: int) -> None:
    """Writes a LoRA adapter with random weights."""
    folder.mkdir(parents=True)
    generator = torch.Generator().manual_seed(seed)
    weights = {}
    for layer in range(LAYERS):
        for projection in ("q_proj", "v_proj"):
            name = f"base_model.model.model.language_model.layers.{layer}.self_attn.{projection}"
            weights[f"{name}.lora_A.weight"] = torch.randn((RANK, HIDDEN), generator=generator)
            weights[f"{name}.lora_B.weight"] = torch.randn((HIDDEN, RANK), generator=generator)
    save_file(weights, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(
        f'{{"peft_type": "LORA", "r": {RANK}, "lora_alpha": {RANK}, "target_modules": ["q_proj", "v_proj"]}}'
    )
