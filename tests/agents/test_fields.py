"""The gateway has a decision for every field in the request types of the engines and of the official clients."""

import ast
import os
import re
import tomllib
from pathlib import Path

import pytest
from conftest import AGENTS_DIR, VLLM_DIR

LISTS = tomllib.loads((Path(__file__).parents[2] / "gateway/src/protocols/field_lists.toml").read_text())
KNOWN = {name for names in [*LISTS.pop("refused").values(), *LISTS.values()] for name in names}
ENGINE_TYPES = r"(Chat)?CompletionRequest|Embedding\w*Request"
CLIENT_TYPES = r"\w+(Create|CountTokens)Params\w*"
# The environment, the files with the types and their base classes, and the names of the types.
SOURCES = {
    "vllm": (VLLM_DIR, "vllm/entrypoints/**/protocol.py", ENGINE_TYPES),
    "vllm_messages": (VLLM_DIR, "vllm/entrypoints/anthropic/protocol.py", r"Anthropic\w+Request"),
    "vllm_responses": (VLLM_DIR, "vllm/entrypoints/openai/responses/protocol.py", "ResponsesRequest"),
    "sglang": (Path(os.environ["SGLANG_DIR"]), "sglang/srt/entrypoints/openai/protocol.py", ENGINE_TYPES),
    "openai_chat": (AGENTS_DIR, "openai/types/chat/completion_create_params.py", CLIENT_TYPES),
    "openai_responses": (AGENTS_DIR, "openai/types/responses/response_create_params.py", CLIENT_TYPES),
    "openai_completions": (AGENTS_DIR, "openai/types/completion_create_params.py", CLIENT_TYPES),
    "openai_embeddings": (AGENTS_DIR, "openai/types/embedding_create_params.py", CLIENT_TYPES),
    "anthropic": (AGENTS_DIR, "anthropic/types/message_c*_params.py", CLIENT_TYPES),
    "anthropic_beta": (AGENTS_DIR, "anthropic/types/beta/message_c*_params.py", CLIENT_TYPES),
}


@pytest.mark.parametrize("source", SOURCES)
def test_every_field_is_in_a_list(source: str):
    folder, files, names = SOURCES[source]
    # Importing an engine would take a minute.
    nodes = [node for file in folder.glob(f"venv/lib/*/site-packages/{files}") for node in ast.parse(file.read_text()).body]
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]

    def fields_of(pattern: str) -> set[str]:
        fields = set()
        for node in (node for node in classes if re.fullmatch(pattern, node.name)):
            annotated = [line for line in node.body if isinstance(line, ast.AnnAssign)]
            fields |= {line.target.id for line in annotated if "ClassVar" not in ast.unparse(line.annotation)}
            fields = fields.union(*(fields_of(re.escape(ast.unparse(base))) for base in node.bases))
        return {name for name in fields if not name.startswith("_")}

    assert "model" in (fields := fields_of(names))
    assert sorted(fields - KNOWN) == []
