"""Rendering of the chart with the real Helm."""

import json
import subprocess
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/chart"
NAMESPACE = "cache"

Manifests = dict[tuple[str, str], dict]
"""Objects by kind and name."""


class Refused(Exception):
    """Helm has refused the values, with this message."""


def render(values: dict, *flags: str) -> Manifests:
    """Returns the objects of a release."""
    command = ["helm", "template", "hearth", CHART, "--namespace", NAMESPACE, "--values", "-", *flags]
    helm = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
    if helm.returncode != 0:
        raise Refused(helm.stderr)
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(helm.stdout) if item}
