"""Writes the files of a model for vLLM. Usage: models.py FOLDER small|tiny.

`small` is SmolLM2-135M-Instruct. `tiny` has its tokenizer and two layers, for which vLLM generates random weights.
Both have a template with tools in the format of Hermes, which ends with `<think>` unless `enable_thinking` is false.
"""

import json
import sys
from pathlib import Path

from huggingface_hub import snapshot_download

# Unused tokens of the model receive the names that vLLM's parsers look for.
RENAMED = {"<repo_name>": "<think>", "<reponame>": "</think>", "<file_sep>": "<tool_call>", "<filename>": "</tool_call>"}
# Computing must be slower than loading, because the connector cancels a load that the engine would overtake.
TINY = {"hidden_size": 512, "intermediate_size": 16_384, "num_hidden_layers": 2, "head_dim": 64}
TINY |= {"num_attention_heads": 8, "num_key_value_heads": 8}
TEMPLATE = r"""
{%- if tools %}{{ '<|im_start|>system\nTools: ' + tools | map(attribute='function') | list | tojson + '<|im_end|>\n' }}{% endif %}
{%- for message in messages | selectattr('role', 'eq', 'system') | list + messages | rejectattr('role', 'eq', 'system') | list %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- if message.reasoning_content %}{{ '<think>' + message.reasoning_content + '</think>' }}{% endif %}
    {{- message.content or '' }}
    {%- for call in message.tool_calls or [] %}
        {{- '<tool_call>{"name": "' + call.function.name + '", "arguments": ' }}
        {{- call.function.arguments | tojson + '}</tool_call>' }}
    {%- endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' + ('' if enable_thinking is false else '<think>') }}{% endif %}
"""


def main(folder: Path, kind: str) -> None:
    source = Path(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "model.safetensors"]))
    folder.mkdir()
    (folder / "model.safetensors").symlink_to(source / "model.safetensors")
    text = (source / "tokenizer.json").read_text()
    for old, new in RENAMED.items():
        text = text.replace(f'"{old}"', f'"{new}"')
    tokenizer = json.loads(text)
    for token in tokenizer["added_tokens"]:
        if token["content"] in RENAMED.values():
            token["special"] = False
    # Engines ignore the truncation in this file.
    tokenizer["truncation"] = {"direction": "Right", "max_length": 512, "strategy": "LongestFirst", "stride": 0}
    special = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<|im_start|>", "eos_token": "<|im_end|>"}
    config = json.loads((source / "config.json").read_text())
    if kind == "tiny":
        config |= TINY
    for name, content in {"tokenizer": tokenizer, "tokenizer_config": special, "config": config}.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    (folder / "chat_template.jinja").write_text(TEMPLATE.strip())


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
