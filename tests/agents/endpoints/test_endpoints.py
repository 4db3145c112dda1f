"""A request of Messages or Responses has the prompt that vLLM's own endpoint gives it, or is refused with 400 (INV-SAME).

vLLM only renders here. The engine behind the gateway passes each chat completion to that renderer.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import AGENTS_DIR, VLLM_DIR, VLLM_MODEL, ask, send, serve, serve_gateway, serve_proxy, write_model
from request_cases import ANSWER_BLOCKS, BASES, DEFERRED_TOOL, QUESTION, CaseGenerator

from hearth_testkit import free_port

# Shows everything that a template receives, and accepts every order of messages. The loop over the content makes vLLM
# keep the parts apart.
TEMPLATE = r"""
{{- tools | default([], true) | tojson }} effort={{ reasoning_effort }} thinking={{ enable_thinking }}
{% for message in messages %}
    {{- 'developer' if message.role == 'developer' else message.role }} {{ message.tool_call_id }}
    {%- if message.reasoning %} reasoning={{ message.reasoning | tojson }}{% endif %}
    {%- if message.role == 'assistant' %}
        {%- for call in message.tool_calls or [] %} call={{ [call.id, call.function.name, call.function.arguments] | tojson }}
        {%- endfor %}
    {%- endif %}
    {%- if message.content is string %} {{ message.content }}{% endif %}
    {%- for part in message.content %}
        {%- if part.text or part.name %} {{ part.type }}={{ part.text or part.name }}{% endif %}
    {%- endfor %};
{% endfor %}
{%- if add_generation_prompt %}answer{% endif %}
"""

OWN_FIELDS = r"^(kv_transfer_params|ec_transfer_params|vllm_xargs|mm_payload|return_mm_kwargs=true)"
# The cases that vLLM accepts and the gateway refuses, as patterns of their names.
REFUSED = {
    "messages": [
        OWN_FIELDS,
        # vLLM leaves out the image. The gateway passes it on, and this model reads only text.
        r"system\](\.content)?\[image\]|^system\[image\]",
        # vLLM leaves out the blocks that a role cannot have.
        r"^(system|messages\[(user|system)\]\.content)\[(thinking|redacted_thinking|tool_use|tool_reference)\]",
        r"^(system|messages\[system\]\.content)\[tool_result\]",
    ],
    "responses": [
        OWN_FIELDS,
        r"^(background=true|request_id|previous_input_messages|prompt_cache_retention=in.memory)",
        # vLLM ignores these fields and tools.
        r"^reasoning\.(context=(current_turn|all_turns)|experimental|mode(=pro)?$)",
        r"^tools\[(file_search|computer|mcp|code_interpreter|clock|programmatic|local_shell|shell|apply_patch|video_read)",
        r"^tool_choice\[(file_search|web_search|computer|image_gen|code_interpreter|mcp|programmatic|apply_patch|shell)",
        # The generated tag is invalid, which only chat completions check before they render.
        r"^structured_outputs\.structural_tag",
    ],
}
# The cases that vLLM refuses and the gateway accepts. They must keep working.
ACCEPTED = {
    "messages": [
        r"^(system|messages\[(user|assistant)\]\.content)\[(tool_addition\]|tool_removal\]($| at))",
    ],
    "responses": [
        r"^input\[message \w+\]\.content\[refusal\]",
        r"^input\[(local_shell|shell|apply_patch)_call(_output)?\]",
        r"^input\[additional_tools (?!developer)",
        r"^tools\[custom\]\.format\[grammar\]",
        # vLLM takes this output for a list, and cannot continue reasoning with this template.
        r"^input\[custom_tool_call_output\](\.caller.*|\.status=\w+)?($| at)",
        r"^input\[reasoning\]\.status=(in_progress|incomplete) at the end|^unfinished reasoning",
        # Only OpenAI's servers read these items, so the gateway leaves them out.
        r"^input\[(file_search|computer|web_search|tool_search|image_generation|code_interpreter|mcp)_call\]",
        r"^input\[(clock|video_metadata|video_read)_call(_output)?\]",
        r"^input\[(tool_search_output|mcp_list_tools|mcp_approval_request|program|program_output|compaction_trigger)\]",
        r"^input\[(configuration_update|reasoning_deadline|current_time_reminder)\]|^input\[reasoning\]\.encrypted_content",
    ],
}
# The cases that both accept with different effects. docs/reference/gateway.md describes each difference.
DIFFERENT = {
    "messages": [
        r"^thinking\[enabled\]",
        # The model continues a last text of the assistant.
        r"^messages\[assistant\](\.content( empty|\[text\].*|\[tool_result\].*)?)? at the end",
        # A message with a call is not divided.
        r"^messages: .*call ",
        # A message with an empty text keeps its turn. A message without a block that the model sees has no turn.
        r"^messages\[user\]\.content\[text\]\.text empty",
        r"^messages\[assistant\]\.content\[(tool_reference|redacted_thinking)\]",
        # The request lacks the tool of the reference.
        r"^messages\[user\]\.content\[tool_result\]\.content\[tool_reference\]\.tool_name#1",
        # vLLM shows these blocks in the syntax of Python, and the gateway as JSON.
        r"^messages\[assistant\]\.content\[tool_result\]\.content\[",
    ],
    "responses": [
        # A message with a call is not divided.
        r"^items: (reasoning call reasoning|text call text|call reasoning reasoning|call text text)",
        # vLLM reads only the first part.
        r"^input\[(message assistant|reasoning)\].* twice",
        # vLLM accepts these fields without obeying them.
        r"^tools\[namespace\]\.tools\[custom\]|^input\[custom_tool_call\]\.namespace",
        r"^tool_choice\[allowed_tools\]\.(mode=required|tools\[other\])|^top_logprobs",
        # The tools of this item join the others, as they do from vLLM 0.36 on.
        r"^input\[additional_tools developer\]",
        # The model could not find a deferred tool, because `tool_search` is left out.
        r"\[function\]\.defer_loading",
    ],
}


@pytest.fixture(scope="module")
def renderer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of vLLM without a model. `RUNNING_RENDERER` names one that was started in this way."""
    if url := os.environ.get("RUNNING_RENDERER"):
        yield url
        return
    model = write_model(tmp_path_factory.mktemp("renderer") / "model", "tiny")
    (model / "chat_template.jinja").write_text(TEMPLATE.strip())
    port = free_port()
    command = [VLLM_DIR / "venv/bin/vllm", "launch", "render", model, "--port", str(port), "--served-model-name", VLLM_MODEL]
    command += ["--enable-auto-tool-choice", "--tool-call-parser", "hermes", "--reasoning-parser", "qwen3"]
    command += ["--trust-request-chat-template"]
    with serve(command, f"http://127.0.0.1:{port}/health", model.parent / "vllm.log", VLLM_NO_USAGE_STATS="1"):
        yield f"http://127.0.0.1:{port}"


class RenderingEngine:
    """An engine that generates nothing, and keeps the last chat completion with what vLLM has rendered for it."""

    def __init__(self, renderer: str, template: str | None = None) -> None:
        self.renderer = renderer
        self.template = template
        self.request: Any = None
        self.rendered: Any = None

    def answer(self, path: str, body: Any) -> tuple[int, str]:
        if body is None:
            return 200 if path == "/v1/models" else 404, json.dumps({"data": [{"id": VLLM_MODEL}]})
        if path != "/detokenize":
            body |= {"chat_template": self.template}
        if path != "/v1/chat/completions":
            return send(self.renderer + path, body)
        self.request = body
        status, text = send(f"{self.renderer}{path}/render", body)
        if status != 200:
            return status, text
        self.rendered = json.loads(text)
        message = {"role": "assistant", "content": ""}
        answer = json.dumps({"choices": [{"index": 0, "message": message, "delta": message, "finish_reason": "stop"}]})
        return 200, f"data: {answer}\n\ndata: [DONE]\n\n" if body.get("stream") else answer


def effect_of(renderer: str, rendered: dict[str, Any]) -> dict[str, Any]:
    """Returns the text of a rendered prompt and the sampling parameters."""
    prompt = ask(f"{renderer}/detokenize", {"tokens": rendered["token_ids"]})["prompt"]
    parameters = {name: value for name, value in rendered["sampling_params"].items() if value != {}}
    # The kind of output only concerns the transport of the answer.
    return parameters | {"prompt": prompt, "output_kind": None}


def compare(url: str, engine: RenderingEngine, protocol: str, body: dict[str, Any]) -> tuple[str, str]:
    """Returns `same`, `invalid` for both, `refused` or `accepted` by the gateway alone, or `different`, with the details."""
    direct_status, direct_text = send(f"{engine.renderer}/v1/{protocol}/render", body)
    status, text = send(f"{url}/v1/{protocol}", body)
    if status != 200:
        # A reference to a response or an item that is not stored has the status 404.
        assert status == 400 or (status == 404 and direct_status != 200), f"{body}: {status} {text}"
        return "refused" if direct_status == 200 else "invalid", text
    if direct_status != 200:
        return "accepted", direct_text[:200]
    expected = effect_of(engine.renderer, json.loads(direct_text))
    found = effect_of(engine.renderer, engine.rendered)
    names = [name for name in expected | found if found.get(name) != expected.get(name)]
    details = [f"{name} is {found.get(name)!r} and not {expected.get(name)!r}" for name in names]
    return "different" if details else "same", "; ".join(details)


@pytest.mark.parametrize("protocol", BASES)
def test_each_field_has_the_effect_that_it_has_in_the_engine(renderer: str, protocol: str, tmp_path: Path):
    types = ask(f"{renderer}/openapi.json")["components"]["schemas"]
    cases = {}
    for name, body in CaseGenerator(types, protocol).requests():
        # Several types describe the same item.
        cases.setdefault(json.dumps(body, sort_keys=True), (name, body))
    exceptions = {"refused": REFUSED[protocol], "accepted": ACCEPTED[protocol], "different": DIFFERENT[protocol]}
    unused = {pattern for patterns in exceptions.values() for pattern in patterns}
    counts = Counter()
    failures = []
    engine = RenderingEngine(renderer)
    with serve_proxy(engine.answer) as address, serve_gateway(address, tmp_path, "--no-rewrites") as url:
        for name, body in cases.values():
            result, details = compare(url, engine, protocol, body)
            counts[result] += 1
            if result == "invalid" and any(re.search(pattern, name) for pattern in ACCEPTED[protocol]):
                failures.append(f"{name}: no longer accepted: {details}")
            if result in ("same", "invalid"):
                continue
            patterns = {pattern for pattern in exceptions[result] if re.search(pattern, name)}
            unused -= patterns
            if not patterns:
                failures.append(f"{name}: {result}: {details}")
    print(counts)
    assert not failures, "\n".join(failures)
    assert not unused


def template_of(model: str) -> str:
    return (AGENTS_DIR / f"templates/{model}.jinja").read_text()


def effort_for_disabled_thinking(url: str, engine: RenderingEngine) -> str:
    ask(f"{url}/v1/messages", {"model": VLLM_MODEL, "messages": [QUESTION], "thinking": {"type": "disabled"}})
    return engine.request["reasoning_effort"]


@pytest.mark.parametrize(
    ("model", "effort"),
    [("Qwen-Qwen3-0.6B", "none"), ("tencent-Hy3", "low"), ("IFM-K2-Horizon", "low"), ("Qwen3-Coder", "low")],
    ids=["obeys_none", "refuses_none", "refuses_unknown_efforts", "ignores_efforts"],
)
def test_disabled_thinking_becomes_an_effort_that_the_template_obeys(renderer: str, model: str, effort: str, tmp_path: Path):
    engine = RenderingEngine(renderer, template_of(model))
    with serve_proxy(engine.answer) as address, serve_gateway(address, tmp_path) as url:
        assert effort_for_disabled_thinking(url, engine) == effort


def test_disabled_thinking_works_if_only_requests_refuse_the_effort_none(renderer: str, tmp_path: Path):
    engine = RenderingEngine(renderer, template_of("openai-gpt-oss-120b"))
    refusals = []

    def answer_like_harmony(path: str, body: Any) -> tuple[int, str]:
        if path == "/v1/chat/completions" and body["reasoning_effort"] == "none":
            refusals.append(body)
            return 400, json.dumps({"error": {"message": "Harmony does not support reasoning_effort='none'"}})
        return engine.answer(path, body)

    with serve_proxy(answer_like_harmony) as address, serve_gateway(address, tmp_path) as url:
        assert [effort_for_disabled_thinking(url, engine) for _ in range(2)] == ["low", "low"]
        assert len(refusals) == 1
        # vLLM does not replace an effort that the client has named.
        assert send(f"{url}/v1/responses", {"model": VLLM_MODEL, "input": "Hi", "reasoning": {"effort": "none"}})[0] == 400


@pytest.mark.parametrize(
    "model", ["LFM3", "Qwen3.5-4B", "mistralai-Ministral-3-14B-Reasoning-2512", "unsloth-mistral-Devstral-Small-2507"]
)
def test_templates_show_consecutive_answers_and_deferred_tools(renderer: str, model: str, tmp_path: Path):
    reference = {"type": "tool_reference", "tool_name": "weather"}
    messages = [
        QUESTION,
        {"role": "assistant", "content": [{"type": "text", "text": "ANSWER0"}, {"type": "text", "text": "ANSWER1"}]},
        {"role": "assistant", "content": [{"type": "text", "text": "ANSWER2"}, ANSWER_BLOCKS["call"]]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "call_1", "content": [reference]}]},
    ]
    body = {"model": VLLM_MODEL, "messages": messages, "tools": [DEFERRED_TOOL | {"description": "DESCRIPTION1"}]}
    engine = RenderingEngine(renderer, template_of(model))
    with serve_proxy(engine.answer) as address, serve_gateway(address, tmp_path) as url:
        ask(f"{url}/v1/messages", body)
    prompt = effect_of(renderer, engine.rendered)["prompt"]
    assert all(word in prompt for word in ("ANSWER0", "ANSWER1", "ANSWER2", "DESCRIPTION1")), prompt
    # Only this template shows a deferred tool where a result refers to it.
    assert (prompt.index("DESCRIPTION1") > prompt.index("ANSWER2")) == (model == "LFM3"), prompt
