"""The names of this source tree that later releases must keep: settings, metrics, the chart's values and the gRPC schema."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


def current_names() -> set[str]:
    """Returns one line for each name. Other tests compare the pages of `docs/reference` with the programs."""
    names = set()
    for flag, variable in find_rows("configuration.md", r"`(--[\w-]+)[^`]*` \| `(\w+)`"):
        names.add(f"hearthd {flag} {variable}")
    for setting in find_rows("engine-settings.md", r"`(\w+)` "):
        names.add(f"engine {setting}")
    help_of_run = (ROOT / "docs/reference/cli.md").read_text().partition("\n## hearth run\n")[2].partition("\n## ")[0]
    for flag in re.findall(r"^ +(?:-\w, )?(--[\w-]+)(?: \[?<|  |$)", help_of_run, re.MULTILINE):
        names.add(f"hearth run {flag}")
    for variable in re.findall(r"\[env:\s+(\w+)=", help_of_run):
        names.add(f"hearth run {variable}")
    for metric, metric_type in find_rows("metrics.md", r"`(hearth_\w+)` \| (\w+)"):
        names.add(f"metric {metric} {metric_type}")

    schema = json.loads((ROOT / "deploy/chart/values.schema.json").read_text())
    for value in chart_values(schema):
        names.add(f"chart {value}")
    for file in (ROOT / "proto/proto").rglob("*.proto"):
        for declaration in protobuf_declarations(file.read_text()):
            names.add(f"grpc {declaration}")
    return names


def find_rows(page: str, pattern: str) -> list[Any]:
    """Returns the groups of `pattern` for each row of a table in a reference page that begins with it."""
    text = (ROOT / "docs/reference" / page).read_text()
    return re.findall(rf"^\| {pattern}", text, re.MULTILINE)


def chart_values(schema: dict[str, Any]) -> Iterator[str]:
    """Yields the path of each property of a JSON schema, such as `storage.hostCapacity`."""
    for name, property_schema in schema.get("properties", {}).items():
        yield name
        for path in chart_values(property_schema):
            yield f"{name}.{path}"


def protobuf_declarations(source: str) -> Iterator[str]:
    """Yields each field, value of an enum and call after its scope, such as `hearth.v1.NodeDown: uint64 node_id = 1`."""
    scopes = []
    without_comments = re.sub("//.*", "", source)
    for text, delimiter in re.findall("([^;{}]*)([;{}])", without_comments):
        words = text.split()
        if delimiter == "}":
            scopes.pop()
        elif delimiter == "{" or words[0] == "package":
            scopes.append(words[1])
        elif words[0] not in ("syntax", "import", "option", "reserved"):
            yield f"{'.'.join(scopes)}: {' '.join(words)}"
