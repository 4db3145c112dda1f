"""Compatibility of Hearth with clients of Dynamo's indexer: both receive the same valid and invalid requests.

The statuses must be equal, or be listed here with the reason. Hearth's answer must have all fields of Dynamo's with the
same types, and can have more.
"""

import json
from dataclasses import dataclass
from typing import Any

from ..servers import JSON, Indexer, Reply

MODEL = "shapes"
BLOCK = 4


@dataclass(frozen=True)
class Case:
    """A request, and the statuses of Hearth and Dynamo if they differ."""

    name: str
    path: str
    body: Any = None
    statuses: tuple[int, int] | None = None
    reason: str = ""


def _register(**fields: Any) -> dict[str, Any]:
    return {
        "instance_id": 7,
        "endpoint": "tcp://127.0.0.1:9",
        "model_name": MODEL,
        "block_size": BLOCK,
    } | fields


def _unregister(**fields: Any) -> dict[str, Any]:
    return {"instance_id": 7, "model_name": MODEL} | fields


def _query(**fields: Any) -> dict[str, Any]:
    return {"model_name": MODEL, "token_ids": [1, 2, 3, 4]} | fields


def _query_by_hash(**fields: Any) -> dict[str, Any]:
    return {"model_name": MODEL, "block_hashes": [1, -1]} | fields


UNPROCESSABLE = (400, 422)
STATUS = "Hearth uses one status for all malformed requests, with the reason as JSON; clients see a 4xx"
AGAIN = "a repeated registration means that the engine has restarted, in Mooncake's RFC and in Hearth"
SIZES = "in Mooncake's RFC and in Hearth the block size identifies a partition, and a model may have several"
EXTRAS = "Hearth accepts the additional values of Mooncake's RFC"
TCP = "Hearth follows engines only over TCP, at a reachable address"
MODELS = "an instance may serve several models"
RANK = "without a group, Dynamo ignores the rank and unregisters the whole instance"
TENANT = "Dynamo ignores `tenant_id`; in Mooncake's RFC and in Hearth it separates partitions"

CASES = [
    Case("the model is unknown", "/query", _query()),
    Case("the model is unknown", "/query_by_hash", _query_by_hash()),
    Case("no worker is registered", "/workers"),
    Case("an unknown worker is unregistered", "/unregister", _unregister()),
    Case("registered", "/register", _register()),
    Case("registered again", "/register", _register(), (201, 409), AGAIN),
    Case("another rank", "/register", _register(dp_rank=1)),
    Case("another size", "/register", _register(instance_id=8, block_size=8), (201, 409), SIZES),
    Case("another size gone", "/unregister", _unregister(instance_id=8), (200, 404), SIZES),
    Case("no size of blocks", "/register", _register(instance_id=9, block_size=None), UNPROCESSABLE, STATUS),
    Case("a negative size", "/register", _register(instance_id=9, block_size=-4), UNPROCESSABLE, STATUS),
    Case("a size that is text", "/register", _register(instance_id=9, block_size="4"), UNPROCESSABLE, STATUS),
    Case("no endpoint", "/register", {"instance_id": 9, "model_name": MODEL, "block_size": 4}, UNPROCESSABLE, STATUS),
    Case("a bad endpoint", "/register", _register(instance_id=9, endpoint="http://h:1")),
    Case("a bad replay endpoint", "/register", _register(instance_id=9, replay_endpoint="tcp://h")),
    Case("a socket of the machine", "/register", _register(instance_id=9, endpoint="ipc:///tmp/e"), (400, 201), TCP),
    Case("a wildcard", "/register", _register(instance_id=11, endpoint="tcp://*:9"), (400, 201), TCP),
    Case("the socket is gone", "/unregister", _unregister(instance_id=9), (404, 200), TCP),
    Case("the wildcard is gone", "/unregister", _unregister(instance_id=11), (404, 200), TCP),
    Case("of two models", "/register", _register(model_name="other"), (201, 409), MODELS),
    Case("of one again", "/unregister", _unregister(model_name="other"), (200, 404), MODELS),
    Case("a name as text", "/register", _register(instance_id="name"), (201, 422), EXTRAS),
    Case("a name as text", "/unregister", _unregister(instance_id="name"), (200, 422), EXTRAS),
    Case("a group and a tenant", "/register", _register(instance_id=10, routing_group="g", tenant_id="t")),
    Case("workers", "/workers"),
    Case("workers of a model", f"/workers?model_name={MODEL}&routing_group=default"),
    Case("workers of a group and a tenant", "/workers?routing_group=g&tenant_id=t"),
    Case("workers of an unknown model", "/workers?model_name=unknown"),
    Case("tokens", "/query", _query()),
    Case("no tokens", "/query", _query(token_ids=[])),
    Case("less than a block", "/query", _query(token_ids=[1])),
    Case("an unknown adapter", "/query", _query(lora_name="new")),
    Case("no adapter", "/query", _query(lora_name=None)),
    Case("an adapter without a name", "/query", _query(lora_name="")),
    Case("a salt", "/query", _query(cache_salt="s")),
    Case("a group and a tenant", "/query", _query(routing_group="g", tenant_id="t")),
    Case("an unknown group", "/query", _query(routing_group="unknown")),
    Case("unknown words", "/query", _query(unknown=1)),
    Case("no model", "/query", {"token_ids": [1]}, UNPROCESSABLE, STATUS),
    Case("tokens are missing", "/query", {"model_name": MODEL}, UNPROCESSABLE, STATUS),
    Case("a negative token", "/query", _query(token_ids=[-1]), UNPROCESSABLE, STATUS),
    Case("a token of 33 bits", "/query", _query(token_ids=[1 << 32]), UNPROCESSABLE, STATUS),
    Case("hashes", "/query_by_hash", _query_by_hash()),
    Case("no hashes", "/query_by_hash", _query_by_hash(block_hashes=[])),
    Case("hashes are missing", "/query_by_hash", {"model_name": MODEL}, UNPROCESSABLE, STATUS),
    Case("a hash that is text", "/query_by_hash", _query_by_hash(block_hashes=["x"]), UNPROCESSABLE, STATUS),
    Case("a hash without a sign", "/query_by_hash", _query_by_hash(block_hashes=[(1 << 64) - 1]), (200, 422), EXTRAS),
    Case("hashes and a salt", "/query_by_hash", _query_by_hash(cache_salt="s")),
    Case("a rank is gone", "/unregister", _unregister(routing_group="default", dp_rank=1)),
    Case("that rank again", "/unregister", _unregister(routing_group="default", dp_rank=1)),
    Case("another model's", "/unregister", _unregister(model_name="unknown")),
    Case("the instance is gone", "/unregister", _unregister()),
    Case("the grouped one is gone", "/unregister", _unregister(instance_id=10, routing_group="g")),
    Case("all are gone", "/query", _query()),
    Case("two ranks, one", "/register", _register()),
    Case("two ranks, the other", "/register", _register(dp_rank=1)),
    Case("one without a group", "/unregister", _unregister(dp_rank=1)),
    Case("the other is there", "/unregister", _unregister(), (200, 404), RANK),
    Case("a tenant", "/register", _register(tenant_id="t")),
    Case("of no tenant", "/query", _query(), (404, 200), TENANT),
    Case("of that tenant", "/query", _query(tenant_id="t")),
    Case("the tenant is gone", "/unregister", _unregister(tenant_id="t")),
    Case("health", "/health"),
]

UNTYPED = "some clients omit the content type; Hearth parses the body without it"

# Malformed requests: name, body, content type, statuses and reason.
TEXTS: list[tuple[str, bytes, dict[str, str], tuple[int, int] | None, str]] = [
    ("cut off", b'{"model_name":', JSON, None, ""),
    ("a list", b"[]", JSON, UNPROCESSABLE, STATUS),
    ("no type of content", json.dumps(_query()).encode(), {}, (404, 415), UNTYPED),
    ("too long", b" " * (9 << 20), JSON, None, ""),
]


def find_mismatches(hearth: Indexer, dynamo: Indexer) -> list[str]:
    """Returns the unexpected differences, and the expected ones that do not exist any more."""
    failures = []
    for case in CASES:
        calls = [_call(indexer, case) for indexer in (hearth, dynamo)]
        failures += _differences(f"{case.path}, {case.name}", calls, case.statuses, case.reason)
    for name, body, headers, statuses, reason in TEXTS:
        calls = [indexer.post_bytes("/query", body, headers) for indexer in (hearth, dynamo)]
        failures += _differences(f"/query, {name}", calls, statuses, reason)
    return failures


def _call(indexer: Indexer, case: Case) -> Reply:
    return indexer.get(case.path) if case.body is None else indexer.post(case.path, case.body)


def _differences(where: str, replies: list[Reply], statuses: tuple[int, int] | None, reason: str) -> list[str]:
    ours, theirs = replies
    found = (ours.status, theirs.status)
    if statuses is not None and found != statuses:
        return [f"{where}: statuses {found}, listed are {statuses}, because {reason}"]
    if statuses is None and ours.status != theirs.status:
        return [f"{where}: {ours}, and of Dynamo {theirs}"]
    if ours.status >= 400 and not _is_error(ours):
        return [f"{where}: {ours} does not say what is wrong"]
    if ours.status == theirs.status and not isinstance(theirs.body, str):
        return [f"{where}: {problem}" for problem in _missing(theirs.body, ours.body, "")]
    return []


def _is_error(reply: Reply) -> bool:
    # Bodies that are too long are refused before they are parsed.
    return reply.status == 413 or (isinstance(reply.body, dict) and isinstance(reply.body.get("error"), str))


def _missing(theirs: Any, ours: Any, path: str) -> list[str]:
    """Returns the fields of Dynamo's answer that are missing or different in Hearth's."""
    if type(theirs) is not type(ours):
        return [f"{path or 'it'} is {ours!r}, and of Dynamo {theirs!r}"]

    problems = []
    if isinstance(theirs, dict):
        for key in theirs.keys() - ours.keys():
            problems.append(f"{path}.{key} is not there: {ours!r}")
        for key in theirs.keys() & ours.keys():
            problems += _missing(theirs[key], ours[key], f"{path}.{key}")
    elif isinstance(theirs, list):
        if len(theirs) != len(ours):
            return [f"{path or 'it'} has {len(ours)} entries, and of Dynamo {len(theirs)}"]
        for their_entry, our_entry in zip(_sorted(theirs), _sorted(ours), strict=True):
            problems += _missing(their_entry, our_entry, f"{path}[]")
    return problems


def _sorted(entries: list[Any]) -> list[Any]:
    """Sorts workers, whose order is undefined."""
    return sorted(entries, key=lambda entry: str(entry.get("instance_id")) if isinstance(entry, dict) else "")
