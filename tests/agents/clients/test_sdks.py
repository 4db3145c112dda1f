"""Client libraries complete a tool loop and parse a structured answer, and Responses follow the schema of Open Responses."""

import json
import subprocess
from collections.abc import Iterator
from typing import Any

import agents
import anthropic
import openai
import openresponses_types
import pydantic
import pydantic_ai
import pytest
from conftest import AGENTS_DIR, MODEL, Scripted, ask, events_in, send, serve_scripted
from pydantic_ai.models import infer_model

SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
QUESTION, DONE = "What is in the file?", "All steps are done."
# By default, the clients accept answers that lack required fields.
OPTIONS = {"api_key": "-", "_strict_response_validation": True}
# Each script sets `result` to the structured answer after a tool loop.
NODE_START = f"""
import OpenAI from "openai";
import {{ zodResponseFormat, zodTextFormat }} from "openai/helpers/zod";
import {{ createOpenAI }} from "@ai-sdk/openai";
import {{ generateText, streamText, stepCountIs, tool, Output }} from "ai";
import {{ z }} from "zod";
const model = "{MODEL}", prompt = "{QUESTION}", parameters = {json.dumps(SCHEMA)}, schema = z.object({{ answer: z.string() }});
const client = new OpenAI(), paths = [], read = ({{ path }}) => (paths.push(path), "localhost");
const vercel = {{ prompt, stopWhen: stepCountIs(2), output: Output.object({{ schema }}), maxRetries: 0,
  tools: {{ read: tool({{ inputSchema: z.object({{ path: z.string() }}), execute: read }}) }} }};
"""
NODE_SCRIPTS = {
    "openai_chat": """
        const tools = [{ type: "function", function: { name: "read", parameters, function: read, parse: JSON.parse } }];
        const request = { model, tools, messages: [{ role: "user", content: prompt }], stream: true };
        const runner = client.chat.completions.runTools(request);
        await runner.done();
        const next = { model, messages: runner.messages, response_format: zodResponseFormat(schema, "answer") };
        const result = (await client.chat.completions.parse(next)).choices[0].message.parsed;""",
    "openai_responses": """
        const request = { model, tools: [{ type: "function", name: "read", parameters }] };
        const first = await client.responses.stream({ ...request, input: prompt }).finalResponse(), call = first.output.at(-1);
        const input = [{ type: "function_call_output", call_id: call.call_id, output: read(JSON.parse(call.arguments)) }];
        const next = { ...request, input, previous_response_id: first.id, text: { format: zodTextFormat(schema, "answer") } };
        const result = (await client.responses.stream(next).finalResponse()).output_parsed;""",
    "vercel_responses": "const result = (await generateText({ ...vercel, model: createOpenAI()(model) })).output;",
    "vercel_responses_streamed": "const result = await streamText({ ...vercel, model: createOpenAI()(model) }).output;",
    "vercel_chat_streamed": "const result = await streamText({ ...vercel, model: createOpenAI().chat(model) }).output;",
}
EVENT_TYPES = {
    value: model
    for name, model in vars(openresponses_types).items()
    if name.endswith("StreamingEvent")
    for value in model.model_fields["type"].annotation
}


class Structured(pydantic.BaseModel):
    answer: str


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scripted]:
    """The libraries also find the gateway in the environment."""
    steps = [{"read": {"path": "/etc/hosts"}}]
    with serve_scripted(tmp_path_factory.mktemp("sdks"), steps) as started, pytest.MonkeyPatch.context() as patch:
        for provider, url in (("OPENAI", f"{started.url}/v1"), ("ANTHROPIC", started.url)):
            patch.setenv(f"{provider}_BASE_URL", url)
            patch.setenv(f"{provider}_API_KEY", "-")
        yield started


def test_chat_completions(gateway: Scripted):
    client = openai.OpenAI(base_url=f"{gateway.url}/v1", **OPTIONS)
    tools = [{"type": "function", "function": {"name": "read", "parameters": SCHEMA}}]
    messages: list = [{"role": "user", "content": QUESTION}]
    with client.chat.completions.stream(model=MODEL, messages=messages, tools=tools) as stream:
        message = stream.get_final_completion().choices[0].message
    (call,) = message.tool_calls
    assert (call.function.name, call.function.arguments) == ("read", '{"path":"/etc/hosts"}')
    messages += [message.model_dump(exclude_none=True), {"role": "tool", "tool_call_id": call.id, "content": "localhost"}]
    answer = client.chat.completions.create(model=MODEL, messages=messages, tools=tools)
    assert answer.choices[0].message.content == DONE
    assert answer.choices[0].finish_reason == "stop"
    assert answer.usage.prompt_tokens_details.cached_tokens > 0.9 * ask(f"{gateway.engine}/requests")[-2]["tokens"]
    parsed = client.chat.completions.parse(model=MODEL, messages=messages, response_format=Structured)
    assert parsed.choices[0].message.parsed.answer == DONE


def test_responses(gateway: Scripted):
    client = openai.OpenAI(base_url=f"{gateway.url}/v1", **OPTIONS)
    tools = [{"type": "function", "name": "read", "parameters": SCHEMA, "strict": False}]
    with client.responses.stream(model=MODEL, input=QUESTION, tools=tools) as stream:
        kinds = [event.type for event in stream]
        answer = stream.get_final_response()
    assert kinds[0] == "response.created" and kinds[-1] == "response.completed"
    assert [item.type for item in answer.output] == ["reasoning", "message", "function_call"]
    output = {"type": "function_call_output", "call_id": answer.output[-1].call_id, "output": "localhost"}
    answer = client.responses.create(model=MODEL, input=[output], previous_response_id=answer.id, tools=tools)
    assert answer.output_text == DONE
    assert client.responses.parse(model=MODEL, input=QUESTION, text_format=Structured).output_parsed.answer == DONE
    assert client.responses.retrieve(answer.id) == answer
    client.responses.delete(answer.id)
    with pytest.raises(openai.NotFoundError):
        client.responses.retrieve(answer.id)


def test_messages(gateway: Scripted):
    client = anthropic.Anthropic(base_url=gateway.url, **OPTIONS)
    tools = [{"name": "read", "input_schema": SCHEMA}]
    messages: list = [{"role": "user", "content": QUESTION}]
    request = {"model": MODEL, "max_tokens": 1_000, "tools": tools}
    with client.messages.stream(messages=messages, **request) as stream:
        message = stream.get_final_message()
    assert [block.type for block in message.content] == ["thinking", "text", "tool_use"]
    assert message.content[-1].input == {"path": "/etc/hosts"} and message.stop_reason == "tool_use"
    result = {"type": "tool_result", "tool_use_id": message.content[-1].id, "content": "localhost"}
    messages += [{"role": "assistant", "content": message.content}, {"role": "user", "content": [result]}]
    answer = client.messages.create(messages=messages, **request)
    assert answer.content[-1].text == DONE
    counted = client.messages.count_tokens(model=MODEL, messages=messages, tools=tools).input_tokens
    assert counted == answer.usage.input_tokens + answer.usage.cache_read_input_tokens + answer.usage.cache_creation_input_tokens
    assert client.messages.parse(messages=messages, output_format=Structured, **request).parsed_output.answer == DONE


def test_models_and_errors(gateway: Scripted):
    openai_client = openai.OpenAI(base_url=f"{gateway.url}/v1", **OPTIONS)
    anthropic_client = anthropic.Anthropic(base_url=gateway.url, **OPTIONS)
    assert [model.id for model in openai_client.models.list()] == [MODEL]
    assert [model.id for model in anthropic_client.models.list()] == [MODEL]
    with pytest.raises(openai.NotFoundError, match=MODEL):
        openai_client.responses.create(model="other", input="?")
    with pytest.raises(anthropic.NotFoundError, match=MODEL):
        anthropic_client.messages.create(model="other", max_tokens=1, messages=[{"role": "user", "content": "?"}])


@pytest.mark.parametrize("library", ["openai-agents", "openai-chat", "openai-responses", "anthropic"])
def test_frameworks_of_agents(gateway: Scripted, library: str):
    """All but the first are the models of pydantic-ai."""
    paths = []

    def read(path: str) -> str:
        paths.append(path)
        return "localhost"

    if library == "openai-agents":
        agent = agents.Agent(name="reader", model=MODEL, tools=[agents.function_tool(read)], output_type=Structured)
        result = agents.Runner.run_sync(agent, QUESTION, run_config=agents.RunConfig(tracing_disabled=True)).final_output
    else:
        # The library knows the abilities of models only by their names.
        model = type(infer_model(f"{library}:{MODEL}"))(MODEL, profile={"supports_json_schema_output": True})
        agent = pydantic_ai.Agent(model, tools=[read], output_type=pydantic_ai.NativeOutput(Structured))
        result = agent.run_sync(QUESTION).output
    assert (paths, result.answer) == (["/etc/hosts"], DONE)


@pytest.mark.parametrize("name", NODE_SCRIPTS)
def test_libraries_of_node(gateway: Scripted, name: str):
    script = f"{NODE_START}{NODE_SCRIPTS[name]}\nconsole.log(JSON.stringify([paths, result]));"
    finished = subprocess.run(["node", "--input-type=module", "-e", script], cwd=AGENTS_DIR, capture_output=True, text=True)
    assert finished.returncode == 0, finished.stderr[:4_000]
    assert json.loads(finished.stdout.splitlines()[-1]) == [["/etc/hosts"], {"answer": DONE}]


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"tools": [{"type": "function", "name": "read", "parameters": SCHEMA}], "tool_choice": "required"},
        {"text": {"format": {"type": "json_schema", "name": "answer", "schema": SCHEMA}}, "reasoning": {"effort": "low"}},
    ],
    ids=["text", "call", "structured"],
)
def test_responses_follow_the_schema_of_open_responses(gateway: Scripted, fields: dict[str, Any]):
    url, request = f"{gateway.url}/v1/responses", {"model": MODEL, "input": QUESTION} | fields
    body, events = ask(url, request), events_in(send(url, request | {"stream": True})[1])
    assert events[-1]["type"] == "response.completed"
    # In two places the schema contradicts OpenAI's API, which the gateway follows because clients do: it allows only null as the
    # schema of a format, and it has other names for the events of reasoning.
    for response in [body, *(event["response"] for event in events if "response" in event)] if "text" in fields else []:
        assert response["text"]["format"]["schema"] == SCHEMA
        response["text"]["format"]["schema"] = None
    openresponses_types.ResponseResource.model_validate_json(json.dumps(body), strict=True)
    for event in events:
        event["type"] = event["type"].replace("reasoning_text", "reasoning")
        EVENT_TYPES[event["type"]].model_validate_json(json.dumps(event), strict=True)
