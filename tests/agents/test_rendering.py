"""With the templates of current text models, prompts of agents are complete and stable, and the gateway predicts them."""

import json
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from conftest import AGENTS_DIR, VLLM_MODEL, ask, copy_tokenizer, metric, send, serve_gateway, serve_proxy

TEMPLATES = AGENTS_DIR / "templates"
FAMILIES = [
    "Qwen-Qwen3-0.6B", "Qwen3-Coder", "Qwen3.5-4B", "NousResearch-Hermes-3-Llama-3.1-8B-tool_use", "GLM-4.6",
    "meta-llama-Llama-3.1-8B-Instruct", "HuggingFaceTB-SmolLM3-3B", "MiniMax-M2", "openai-gpt-oss-120b",
    "deepseek-ai-DeepSeek-V3.1", "NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", "ibm-granite-granite-4.0",
]  # fmt: skip
SCHEMA = {
    "type": "object",
    "properties": {"path": {"type": "string", "description": "The file"}, "lines": {"type": "integer", "description": "A limit"}},
    "required": ["path"],
}
TOOL = {"type": "function", "function": {"name": "read", "description": "Reads a file", "parameters": SCHEMA}}
# Templates for speech and translation, and those that vLLM cannot use with tools.
OTHER_MODELS = re.compile("tts|ASR|translategemma|gemma-2|Phi-3.5|firefunction|functionary-medium-v3.2|llama-cpp|IFM|^Kimi-K2")
MODELS = sorted(file.stem for file in TEMPLATES.glob("*.jinja") if not OTHER_MODELS.search(file.stem))
# What some templates leave out, also in vLLM: the definitions of tools, calls, or the text beside a call.
NOT_SHOWN = {
    "DESCRIPTION": "SmolLM3|R1-Distill|DeepSeek-V3.1",
    "ARGUMENT": "SmolLM3|LFM2-8B|LFM2.5-Instruct|granite-3.3|R1-Distill-Llama",
    "COMMENT": "Cohere2MoE|command-r7b|Hermes|MiniMax-M1|Llama-3.[123]-|llm-jp|gpt-oss|muse-glimmer|Solar|Mistral-(Nemo|Small)",
}
# Templates that fail on unions of types or on parameters without a description, also in vLLM.
ONLY_PLAIN_SCHEMAS = "Hermes|command-r-plus"
# Templates that remove more than reasoning when the user continues: its empty markers, or the text beside a call.
REMOVE_MORE = "Qwen3.5|StepFun|gpt-oss"
# Templates that move the tools to the last user message.
MOVE_TOOLS = "Mistral-(Nemo|Small)"
INPUT = re.compile(r"(?:SYSTEM|DEVELOPER|USER|RESULT)\d")
# Agents have tools without a description or parameters, and schemas with unions and lists.
AGENT_TOOLS = [
    {"type": "function", "function": TOOL["function"] | {"description": "DESCRIPTION1"}},
    {"type": "function", "function": {"name": "wait"}},
    {"type": "function", "function": {"name": "plan", "description": "Plans", "parameters": {"type": "object", "properties": {
        "steps": {"type": "array", "description": "Steps", "items": {
            "type": "object", "properties": {"state": {"type": "string", "enum": ["open", "done"]}},
        }},
        "limit": {"anyOf": [{"type": "number"}, {"type": "null"}], "default": None},
        "note": {"type": ["string", "null"]},
    }, "additionalProperties": False}}},
]  # fmt: skip


class TemplateEngine:
    """An engine that generates nothing, and lets vLLM render its prompts with another template."""

    def __init__(self, vllm: str, folder: Path, template: str) -> None:
        self.vllm, self.folder, self.template, self.prompt = vllm, folder, template, ""

    def answer(self, path: str, body: Any) -> tuple[int, str]:
        if body is None:
            return 200 if path == "/v1/models" else 404, json.dumps({"data": [{"id": VLLM_MODEL, "root": str(self.folder)}]})
        if path == "/detokenize":
            return send(self.vllm + path, body)
        status, text = send(f"{self.vllm}/tokenize", body | {"chat_template": self.template})
        if path == "/tokenize" or status != 200:
            return status, text
        tokens = json.loads(text)["tokens"]
        self.prompt = ask(f"{self.vllm}/detokenize", {"tokens": tokens})["prompt"]
        choice = {"index": 0, "message": {"role": "assistant", "content": ""}, "finish_reason": "stop"}
        return 200, json.dumps({"choices": [choice], "usage": {"prompt_tokens": len(tokens), "completion_tokens": 0}})


@pytest.fixture
def served(vllm: str, model: str, tmp_path: Path) -> Iterator[tuple[str, TemplateEngine]]:
    """The address of a gateway, and its engine. Only the families have files, because the gateway takes a while to load them."""
    engine = TemplateEngine(vllm, tmp_path / "model", (TEMPLATES / f"{model}.jinja").read_text())
    if model in FAMILIES:
        copy_tokenizer(vllm, engine.folder, engine.template)
    with serve_proxy(engine.answer) as address, serve_gateway(address, tmp_path) as url:
        yield url, engine


def agent_conversation(*, has_reasoning: bool) -> list[dict[str, Any]]:
    """Returns a conversation in which every text is a unique word of capital letters and a digit."""

    def answer(number: int, content: str, *calls: int) -> list[dict[str, Any]]:
        functions = {f"call_{call:032}": {"name": "read", "arguments": f'{{"path": "ARGUMENT{call}"}}'} for call in calls}
        message = {"role": "assistant", "content": content} | ({"reasoning": f"REASONING{number}"} if has_reasoning else {})
        message["tool_calls"] = [{"id": id, "type": "function", "function": function} for id, function in functions.items()]
        return [message, *({"role": "tool", "tool_call_id": f"call_{call:032}", "content": f"RESULT{call}"} for call in calls)]

    def inputs(*words: str) -> list[dict[str, Any]]:
        return [{"role": word[:-1].lower(), "content": word} for word in words]

    return [
        *inputs("SYSTEM1", "DEVELOPER1", "USER1", "USER2"),
        *answer(1, "COMMENT1", 1), *inputs("SYSTEM2"),
        *answer(2, "", 2, 3),
        *answer(3, "ANSWER1"), *inputs("DEVELOPER2", "USER3", "SYSTEM3"),
        *answer(4, "", 4), *inputs("USER4"),
    ]  # fmt: skip


@pytest.mark.parametrize("model", MODELS)
def test_prompts_of_an_agent_contain_every_message_and_only_grow(served: tuple[str, TemplateEngine], model: str, tmp_path: Path):
    (url, engine), tools = served, AGENT_TOOLS[:2] if re.search(ONLY_PLAIN_SCHEMAS, model) else AGENT_TOOLS
    excused = {kind for kind, models in NOT_SHOWN.items() if re.search(models, model)} | {"REASONING"}
    for has_reasoning in (False, True):
        messages = agent_conversation(has_reasoning=has_reasoning)
        prompts = []
        for end in [index for index, message in enumerate(messages) if message["role"] == "assistant"] + [len(messages)]:
            ask(f"{url}/v1/chat/completions", {"model": VLLM_MODEL, "messages": messages[:end], "tools": tools})
            prompt, sent = engine.prompt, json.dumps([tools, messages[:end]])
            missing = {kind for kind, number in re.findall(r"([A-Z]{4,})(\d)", sent) if kind + number not in prompt}
            assert missing <= excused, prompt
            inputs = list(INPUT.finditer(prompt))
            assert [found[0] for found in inputs] == INPUT.findall(sent), prompt
            # The start of the answer follows the last input. Templates may render it otherwise in a later prompt.
            prompts.append(prompt[: inputs[-1].end()])
        # Templates leave out reasoning when the user continues.
        changes_at_user = has_reasoning or re.search(f"{REMOVE_MORE}|{MOVE_TOOLS}", model)
        for earlier, later in pairwise(prompts[:3] if changes_at_user else prompts):
            assert later.startswith(earlier)
    if model in FAMILIES:
        # The gateway has compared the tokens of short conversations at its start, and the counts of these prompts.
        assert "cannot use the files" not in (tmp_path / "gateway.log").read_text()
        assert metric(url, "hearth_gateway_predictions_total", "right") == 2 * len(prompts)
