"""Requests of Messages and Responses, generated from the JSON schemas of vLLM's request types.

A case is the smallest request with one field, value or kind of block. Its name is the path to that field. A new field has
cases without a change of this file. A new block of Messages, or a new object without a schema, raises a `KeyError`.
"""

from collections.abc import Iterator
from itertools import product
from typing import Any

from conftest import VLLM_MODEL

Schema = dict[str, Any]
Cases = Iterator[tuple[str, Any]]

TYPE_NAMES = {"messages": "AnthropicMessagesRequest", "responses": "ResponsesRequest"}
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}}}
GIF = "R0lGODlhAQABAAAAACwAAAAAAQABAAACAkQBADs="
TEXT = {"type": "text", "text": "Text"}
QUESTION = {"role": "user", "content": "Is it cold?"}
DEFERRED_TOOL = {"name": "weather", "input_schema": PARAMETERS, "defer_loading": True}
BASES = {
    "messages": {
        "max_tokens": 2_000,
        "messages": [QUESTION],
        "tools": [{"name": "weather", "input_schema": PARAMETERS}],
    },
    "responses": {
        "max_output_tokens": 2_000,
        "input": [QUESTION],
        "tools": [{"type": "function", "name": "weather", "parameters": PARAMETERS}],
    },
}
# The values of fields by their names, where the schema allows values that make no sense.
VALUES = {
    "model": [VLLM_MODEL],
    "name": ["weather"],
    "tool_name": ["weather", "unknown"],
    "arguments": ['{"city": "Oslo"}'],
    "budget_tokens": [1_024],
    "max_tokens": [1_500],
    "image_url": [f"data:image/gif;base64,{GIF}"],
    "source": [{"type": "base64", "media_type": "image/gif", "data": GIF}],
    "input_schema": [PARAMETERS, {"properties": {}}],
    "parameters": [PARAMETERS],
    "output_schema": [PARAMETERS],
    "schema": [PARAMETERS],
    "json": [PARAMETERS],
    "chat_template_kwargs": [{"enable_thinking": False}, {"reasoning_effort": "high"}],
    "logit_bias": [{"1000": 5}],
    "media_io_kwargs": [{"image": {}}],
}
# Objects without a schema that need no particular content.
FREE_OBJECTS = {
    "input", "metadata", "kv_transfer_params", "ec_transfer_params", "vllm_xargs", "mm_processor_kwargs", "variables",
    "previous_input_messages", "env",
}  # fmt: skip
# vLLM has one type for all blocks of Messages. These are the fields that each kind has: required ones, and optional ones.
BLOCK_FIELDS = {
    "text": (["text"], []),
    "image": (["source"], []),
    "tool_use": (["id", "name", "input"], []),
    "tool_result": (["tool_use_id"], ["content", "is_error"]),
    "tool_reference": (["tool_name"], []),
    "thinking": (["thinking"], ["signature"]),
    "redacted_thinking": (["data"], []),
    "tool_addition": (["tool"], []),
    "tool_removal": (["tool"], []),
}
# The kinds of Responses that vLLM reads. The other kinds have one case each, because vLLM refuses or ignores them as a whole.
READ_KINDS = {
    "message", "reasoning", "function_call", "function_call_output", "custom_tool_call", "custom_tool_call_output",
    "function", "custom", "namespace", "allowed_tools", "input_text", "output_text", "json_schema", "grammar",
}  # fmt: skip
# The blocks and items of which the sequences of an answer consist.
ANSWER_BLOCKS = {
    "reasoning": {"type": "thinking", "thinking": "Hm."},
    "text": TEXT,
    "call": {"type": "tool_use", "id": "call_1", "name": "weather", "input": {"city": "Oslo"}},
}
ANSWER_ITEMS = {
    "reasoning": {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]},
    "text": {"role": "assistant", "content": "Text"},
    "call": {"type": "function_call", "call_id": "call_1", "name": "weather", "arguments": '{"city": "Oslo"}'},
}


class CaseGenerator:
    """Generates the values of a protocol's types. `types` are the schemas of vLLM's `/openapi.json` by their names."""

    def __init__(self, types: dict[str, Schema], protocol: str) -> None:
        self.types = types
        self.protocol = protocol

    def requests(self) -> Cases:
        """Yields the name and the body of each case."""
        base = {"model": VLLM_MODEL} | BASES[self.protocol]
        for field, schema in self.types[TYPE_NAMES[self.protocol]]["properties"].items():
            for name, value in self.values(field, schema):
                if field in ("messages", "input") and isinstance(value, list):
                    yield f"{field}{name}", base | {field: [QUESTION, *value, QUESTION]}
                    yield f"{field}{name} at the end", base | {field: [QUESTION, *value]}
                else:
                    yield f"{field}{name}", base | {field: value}
        for name, fields in self.sequences():
            yield name, base | fields

    def values(self, field: str, schema: Schema) -> Cases:
        """Yields the values of a field, each with the rest of its name. The first value is the most ordinary one."""
        if field in VALUES:
            for index, value in enumerate(VALUES[field]):
                yield f"#{index}", value
        elif "$ref" in schema:
            yield from self.values(field, self.types[schema["$ref"].split("/")[-1]])
        elif alternatives := schema.get("anyOf") or schema.get("oneOf"):
            for alternative in alternatives:
                yield from self.values(field, alternative)
        elif constants := constants_of(schema):
            for constant in constants:
                yield f"={constant}", constant
        elif "properties" in schema:
            yield from self.objects(schema)
        elif schema.get("type") == "array":
            yield from self.arrays(field, schema)
        else:
            yield from simple_values(field, schema.get("type"))

    def arrays(self, field: str, schema: Schema) -> Cases:
        """Yields a list for each element, and for some fields one that has its first element twice."""
        elements = list(self.elements(field, schema["items"]))
        for name, element in elements:
            yield name, [element]
        if field in ("content", "system", "summary", "output"):
            name, element = elements[0]
            yield f"{name} twice", [element, element]

    def elements(self, field: str, schema: Schema) -> Cases:
        """Yields the elements of a list. vLLM's types leave out those of two lists."""
        if schema.get("type") == "object" and field == "content":
            for kind in ("text", "image", "tool_reference"):
                yield from self.objects(self.types["AnthropicContentBlock"], kind)
        elif schema.get("type") == "object" and field == "tools":
            yield "[function]", {"type": "function", "name": "weather"}
            yield "[other]", {"type": "function", "name": "other"}
        else:
            yield from self.values(field, schema)

    def objects(self, schema: Schema, only_kind: str | None = None) -> Cases:
        """Yields, for each kind and role of an object, the smallest object and those with one other value."""
        properties = schema["properties"]
        kinds = [only_kind] if only_kind else constants_of(properties.get("type", {}))
        roles = constants_of(properties.get("role", {}))
        for kind, role in product(kinds or [None], roles or [None]):
            yield from self.objects_of_kind(schema, kind, role)

    def objects_of_kind(self, schema: Schema, kind: str | None, role: str | None) -> Cases:
        """Yields the smallest object of one kind and role, and those with one other value."""
        properties = schema["properties"]
        required, varied = self.required_and_varied_fields(schema, kind)

        smallest = {}
        if kind:
            smallest["type"] = kind
        if role:
            smallest["role"] = role
        label = f"[{' '.join(smallest.values())}]" if smallest else ""
        for field in properties:
            # The type of a result lacks the requirement of `call_id`, without which no result makes sense.
            if field not in smallest and (field in required or field == "call_id"):
                smallest[field] = self.first_value(field, properties[field], is_read=bool(varied))
        yield label, smallest

        for field in varied:
            if field not in ("type", "role"):
                for name, value in self.values(field, properties[field]):
                    yield f"{label}.{field}{name}", smallest | {field: value}

    def required_and_varied_fields(self, schema: Schema, kind: str | None) -> tuple[list[str], list[str]]:
        """Returns the fields that every object of a kind has, and those for which there are cases."""
        if schema["title"] == "AnthropicContentBlock":
            listed = set()
            for required, optional in BLOCK_FIELDS.values():
                listed.update(required, optional)
            assert listed | {"type"} == set(schema["properties"])
            required, optional = BLOCK_FIELDS[kind]
            return required, required + optional
        required = schema.get("required", [])
        if self.protocol == "responses" and kind and kind not in READ_KINDS:
            return required, []
        return required, list(schema["properties"])

    def first_value(self, field: str, schema: Schema, *, is_read: bool) -> Any:
        """Returns the value of a required field. The lists of kinds that vLLM does not read are empty."""
        if schema.get("type") == "array" and not is_read:
            return []
        _name, value = next(self.values(field, schema))
        return value

    def sequences(self) -> Cases:
        """Yields the fields of requests in which several blocks or items affect each other."""
        for kinds in [*product(ANSWER_ITEMS, repeat=2), *product(ANSWER_ITEMS, repeat=3)]:
            name = " ".join(kinds)
            if self.protocol == "responses":
                yield f"items: {name}", {"input": [QUESTION, *(ANSWER_ITEMS[kind] for kind in kinds), QUESTION]}
                continue
            blocks = [ANSWER_BLOCKS[kind] for kind in kinds]
            messages = [{"role": "assistant", "content": [block]} for block in blocks]
            yield f"blocks: {name}", {"messages": [QUESTION, {"role": "assistant", "content": blocks}, QUESTION]}
            yield f"messages: {name}", {"messages": [QUESTION, *messages, QUESTION]}
        if self.protocol == "responses":
            yield "unfinished reasoning", {"input": [QUESTION, ANSWER_ITEMS["reasoning"] | {"status": "incomplete"}]}
            return
        result = {"type": "tool_result", "tool_use_id": "call_1", "content": "It snows."}
        empty = TEXT | {"text": ""}
        for name, content in {"text before result": [TEXT, result], "empty text and text": [empty, TEXT]}.items():
            yield name, {"messages": [{"role": "user", "content": content}]}
        yield "attribution", {"system": [TEXT | {"text": "x-anthropic-billing-header: cch=1;"}, TEXT]}
        yield "disabled thinking and effort", {"thinking": {"type": "disabled"}, "output_config": {"effort": "high"}}
        tool = {"type": "tool_reference", "name": "weather"}
        changes = [{"type": kind, "tool": tool} for kind in ("tool_removal", "tool_addition")]
        messages = [QUESTION, {"role": "system", "content": changes}]
        yield "changes after an answer", {"messages": [QUESTION, ANSWER_ITEMS["text"], messages[1]]}
        yield "removal and addition of a deferred tool", {"messages": messages, "tools": [DEFERRED_TOOL]}


def simple_values(field: str, json_type: str | None) -> Cases:
    """Yields the values of a field whose schema has only a type. A field without a type is a text."""
    if json_type == "object":
        if field not in FREE_OBJECTS:
            raise KeyError(f"add `{field}` to VALUES or FREE_OBJECTS")
        yield "", {"key": "value"}
    elif json_type == "boolean":
        yield "=true", True
        yield "=false", False
    elif json_type == "integer":
        yield "", 2
    elif json_type == "number":
        yield "", 0.5
    elif json_type != "null":
        yield "", f"The {field}"
        if field in ("text", "content", "system", "instructions", "output", "description"):
            yield " empty", ""


def constants_of(schema: Schema) -> list[Any]:
    """Returns the values of an enumeration or a constant, which may be optional; an empty list for other schemas."""
    schema = schema.get("anyOf", [schema])[0]
    return [schema["const"]] if "const" in schema else schema.get("enum", [])
