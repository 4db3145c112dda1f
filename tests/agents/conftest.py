"""Fixtures: the gateway, with an engine that calls tools in a given order."""

import json
import os
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from nodes import free_port, until

BINARIES = Path(os.environ["BINARIES"])
MODEL = "scripted"


class Gateway:
    """A gateway, and the engine behind it."""

    def __init__(self, folder: Path, steps: list[dict[str, Any]]) -> None:
        """`steps` are the tools that the engine calls one after the other: their arguments by their names."""
        engine, port = free_port(), free_port()
        self.url, self._engine_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{engine}"
        model, script = folder / "model", folder / "steps.jsonl"
        model.mkdir()
        script.write_text("\n".join(map(json.dumps, steps)))
        self._processes = [
            subprocess.Popen([BINARIES / "examples/scripted_engine", str(engine), model, script]),
            subprocess.Popen(
                [BINARIES / "hearth-gateway", "--engine", f"one={self._engine_url}", "--listen", f"127.0.0.1:{port}"]
            ),
        ]
        until(lambda: is_ready(f"{self.url}/ready"))

    def requests(self) -> list[dict[str, Any]]:
        """Returns the prompts that the engine received, each with its numbers of tokens and of cached tokens."""
        with urllib.request.urlopen(f"{self._engine_url}/requests") as answer:
            return json.load(answer)

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


def is_ready(url: str) -> bool:
    """Whether the address answers with the status 200."""
    try:
        return urllib.request.urlopen(url).status == 200
    except OSError:
        return False


@pytest.fixture
def gateway(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Gateway]:
    """The parameter is the steps of the engine."""
    started = Gateway(tmp_path, request.param)
    yield started
    started.close()
