"""`names.txt`: the names on which users' programs and settings rely.

Each line is a kind, a scope if the kind has one, and the name, such as `hearth purge --model`.
"""

import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from programs import Build

import hearth

FLAG = re.compile(r"^ +(?:-\w, )?(--[\w-]+)(?: \[?<|  |$)", re.MULTILINE)
VARIABLE = re.compile(r"\[env:\s+(\w+)=")


def read_names(root: Path, build: Build) -> set[str]:
    """Returns the names of a source tree and of its build. Other tests compare `docs/reference` with the programs."""
    pages = {page.stem: page.read_text() for page in (root / "docs/reference").glob("*.md")}
    names = {*command_names(pages["cli"]), *http_names(pages["http-api"]), *python_names()}
    for flag, variable in find_rows(pages["configuration"], r"`(--[\w-]+)[^`]*` \| `(\w+)`"):
        names.add(f"hearthd {flag} {variable}")
    for setting in find_rows(pages["engine-settings"], r"`(\w+)` "):
        names.add(f"engine {setting}")
    for metric, metric_type in find_rows(pages["metrics"], r"`(hearth_\w+)` \| (\w+)"):
        names.add(f"metric {metric} {metric_type}")
    for flag in FLAG.findall(build.help_of("hearth-gateway")):
        names.add(f"hearth-gateway {flag}")

    schema = json.loads((root / "deploy/chart/values.schema.json").read_text())
    for value in chart_values(schema):
        names.add(f"chart {value}")
    for scope, statement in protobuf_statements(root):
        if not statement.startswith("reserved "):
            names.add(f"grpc {scope}: {statement}")
    return names


def find_rows(page: str, pattern: str) -> list[Any]:
    """Returns the groups of `pattern` for each row of a table that begins with it."""
    return re.findall(rf"^\| {pattern}", page, re.MULTILINE)


def command_names(page: str) -> Iterator[str]:
    """Yields each command of `hearth`, and each of its flags and variables."""
    for section in page.split("\n## ")[1:]:
        command, _, text = section.partition("\n")
        yield command
        for name in FLAG.findall(text) + VARIABLE.findall(text):
            yield f"{command} {name}"


def http_names(page: str) -> Iterator[str]:
    """Yields each path of the HTTP API, and each field of its types."""
    for route in find_rows(page, r"`((?:GET|POST) /\S*)`"):
        yield f"http {route}"
    for section in page.split("\n### ")[1:]:
        type_name, _, text = section.partition("\n")
        for field in find_rows(text, r"`(\w+)` "):
            yield f"http {type_name} {field}"


def python_names() -> Iterator[str]:
    """Yields what the package `hearth` exports, with the public members of its classes and their parameters."""
    for name in hearth.__all__:
        yield f"python {name}"
        for member_name, member in getattr(getattr(hearth, name), "__dict__", {}).items():
            if member_name.startswith("_") and member_name != "__init__":
                continue
            yield f"python {name} {member_name}"
            if inspect.isfunction(member):
                for parameter in list(inspect.signature(member).parameters)[1:]:
                    yield f"python {name} {member_name} {parameter}"


def chart_values(schema: dict[str, Any]) -> Iterator[str]:
    """Yields the path of each property of a JSON schema, such as `storage.hostCapacity`."""
    for name, property_schema in schema.get("properties", {}).items():
        yield name
        for path in chart_values(property_schema):
            yield f"{name}.{path}"


def protobuf_statements(root: Path) -> Iterator[tuple[str, str]]:
    """Yields each field, value of an enum, reservation and call, such as `("hearth.v1.NodeDown", "uint64 node_id = 1")`."""
    for file in (root / "proto/proto").rglob("*.proto"):
        scopes = []
        without_comments = re.sub("//.*", "", file.read_text())
        for text, delimiter in re.findall("([^;{}]*)([;{}])", without_comments):
            words = text.split()
            if delimiter == "}":
                scopes.pop()
            elif delimiter == "{" or words[0] == "package":
                scopes.append(words[1])
            elif words[0] not in ("syntax", "import", "option"):
                yield ".".join(scopes), " ".join(words)
