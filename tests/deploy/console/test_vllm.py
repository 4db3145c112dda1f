"""The console and `hearth status` beside a real vLLM, through its restart and the takeover of the router."""

import json
import os
import signal
import subprocess
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from console_checks import SOURCES, check_all_screens, expect_same_as_status
from console_nodes import ConsoleNode, find_router, http_status, start_cluster
from playwright.sync_api import Page, expect

from hearth_testkit import free_port, until

MODEL = "served"
PROMPT = [3 + position * 7 % 200 for position in range(1_030)]
START_SECONDS_MAX = 600
VLLM_VARIABLES = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
}


def vllm_program(name: str) -> Path:
    return Path(os.environ["VLLM_DIR"], "venv/bin", name)


class Vllm:
    """`vllm serve` with a tiny model, started by `hearth run`."""

    def __init__(self, node: ConsoleNode, model: Path, stack: ExitStack) -> None:
        port = free_port()
        self._url = f"http://127.0.0.1:{port}"
        command = [node.program.with_name("hearth"), "run", node.addr_flag, "--lookup-timeout-ms=30s", "--load-timeout-ms=1min"]
        command += ["--", vllm_program("vllm"), "serve", model, f"--port={port}", f"--served-model-name={MODEL}"]
        command += ["--max-model-len=2048", "--block-size=32", "--enforce-eager", "--dtype=float32", "--shutdown-timeout=30"]
        with model.with_name(f"vllm-{port}.log").open("wb") as log:
            self._process = subprocess.Popen(
                command, env=os.environ | VLLM_VARIABLES, stdout=log, stderr=log, start_new_session=True
            )
        stack.callback(self._kill)
        until(lambda: self._process.poll() is not None or http_status(f"{self._url}/health") == 200, START_SECONDS_MAX)

    def complete(self) -> None:
        body = json.dumps({"prompt": PROMPT, "max_tokens": 4, "ignore_eos": True}).encode()
        request = urllib.request.Request(f"{self._url}/v1/completions", body, {"content-type": "application/json"})
        urllib.request.urlopen(request).close()

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait(START_SECONDS_MAX)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


def wait_for_prompts(node: ConsoleNode, count: int) -> dict:
    """Waits until the router has counted a number of prompts, and the directory lists all blocks. Returns the status."""

    status = {}

    def is_counted() -> bool:
        status.update(json.loads(node.status("-o", "json")))
        tokens = sum(status["all_models"][f"{source}_tokens"] or 0 for source in SOURCES)
        return tokens == count * len(PROMPT) and 0 < status["stores"]["host"]["blocks"] == status["blocks"]

    until(is_counted)
    return status


def test_the_page_follows_an_engine_through_its_restart_and_a_takeover(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
):
    model = tmp_path / "model"
    script = "import pathlib, served_model, sys; served_model.write_model(pathlib.Path(sys.argv[1]))"
    subprocess.run(
        [vllm_program("python"), "-c", script, model], cwd=Path(__file__).parents[2] / "engines/vllm/over_http", check=True
    )
    nodes = start_cluster(stack, hearthd, tmp_path, 3, "--election-timeout-ms=2s")
    router = find_router(nodes)
    node = next(node for node in nodes if node is not router)
    page = visit(node.url)
    expect(page.locator("#first-steps")).to_be_visible()

    engine = Vllm(node, model, stack)
    expect(page.locator("#first-steps")).to_be_hidden()
    engine.complete()
    engine.complete()
    assert wait_for_prompts(node, 2)["all_models"]["engine_tokens"] == 1_024
    expect_same_as_status(page, node)

    # The router keeps the tokens of the first process, and the second one loads the prompt.
    engine.stop()
    Vllm(node, model, stack).complete()
    before = wait_for_prompts(node, 3)
    assert before["all_models"]["hearth_tokens"] >= 1_024
    expect_same_as_status(page, node)
    check_all_screens(page, "vllm")

    # The new router knows only the running engine, and both displays say since when it counts.
    router.kill()
    after = wait_for_prompts(node, 1)
    assert after["all_models"]["hearth_tokens"] == before["all_models"]["hearth_tokens"]
    assert after["counted_for_ms"] < before["counted_for_ms"]
    expect(page.locator("#problems")).to_contain_text("Nodes are down")
    expect_same_as_status(page, node)
    label = "plus the earlier tokens of the engines that were running then"
    expect(page.locator("#savings")).to_contain_text(label)
    assert label in " ".join(node.status().split())
    check_all_screens(page, "takeover")
