"""The console shows what `hearth status` shows, and neither presents an unknown number as zero."""

import json
import os
import re
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from console_checks import cells, check_all_screens, expect_same_as_status
from console_nodes import ConsoleNode, find_router, http_status, report_slow_node, report_tokens, start_cluster
from playwright.sync_api import Page, expect

from hearth_testkit import until

MODELS = ["deepseek-ai/DeepSeek-R1-Distill-Qwen-32B", "nvidia/DeepSeek-R1-Distill-Llama-70B"]


def test_two_models_have_the_tables_of_status(hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]):
    node = ConsoleNode(hearthd, tmp_path / "gpu-host-017.rack-4.datacenter-west.inference.example.com")
    stack.callback(node.kill)
    node.wait()
    hashes = node.put(40)
    for _ in range(3):
        node.run("get", *hashes)
    # Shares of a sixteenth are halfway between two printed values.
    report_tokens(
        node, MODELS[0], engine=1_000, hearth=12_000, computed=3_000, not_stored=2_000, unusable=1_000, saved_ms=150_000
    )
    report_tokens(node, MODELS[1], hearth=123_456_789_000, computed=1_600_000, late_or_failed=100_000, not_allowed=1_500_000)
    until(lambda: json.loads(node.status("-o", "json"))["blocks"] == 40)

    page = visit(node.url)
    expect_same_as_status(page, node)
    expect(page.locator("#hits .figure")).to_have_text("120 blocks")
    assert "120 hits" in node.status()
    expect(cells(page, "models", MODELS[0]).nth(2)).to_have_text("1,000 6.3%")
    expect(cells(page, "models", MODELS[1]).last).to_have_text("not measured")
    check_all_screens(page, "models")


def test_numbers_are_unknown_without_a_router_and_a_majority(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
):
    nodes = start_cluster(stack, hearthd, tmp_path, 3)
    router = find_router(nodes)
    survivor, other = (node for node in nodes if node is not router)
    router.put(40)
    report_tokens(survivor, "llama", engine=4_000, hearth=8_000, computed=2_000, not_stored=2_000)
    page = visit(survivor.url)
    expect(page.locator("#summary")).to_contain_text("40 blocks")
    expect(page.locator("#time-saved .figure")).to_have_text("not measured")
    expect_same_as_status(page, survivor)

    router.kill()
    other.kill()
    expect(page.locator("#problems")).to_contain_text("has no leader")
    status = expect_same_as_status(page, survivor)
    assert (status["models"], status["blocks"]) == (None, None)
    expect(page.locator("#problems")).to_contain_text("The router does not respond")
    expect(page.locator("#sections")).not_to_contain_text(re.compile("0 tokens|No prompts yet|no prompts"))
    check_all_screens(page, "unknown")

    router.begin()
    other.begin()
    find_router(nodes)
    until(lambda: json.loads(survivor.status("-o", "json"))["blocks"] == 40)
    expect_same_as_status(page, survivor)


def test_the_warning_about_a_slow_node_names_that_node(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
):
    nodes = start_cluster(stack, hearthd, tmp_path, 3)
    find_router(nodes)
    node_ids = {each["node"]["name"]: each["node"]["node_id"] for each in json.loads(nodes[0].status("-o", "json"))["nodes"]}
    report_slow_node(nodes[1], int(node_ids["node-3"]))

    warning = "node-3 (reported by the clients of node-2)"
    page = visit(nodes[0].url)
    expect(page.locator("#problems")).to_contain_text(warning)
    assert warning in " ".join(nodes[0].status().split())
    expect_same_as_status(page, nodes[0])
    check_all_screens(page, "slow-node")


def test_the_commands_of_get_started_work_with_tls(hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]):
    def run(command: str) -> subprocess.CompletedProcess[str]:
        environment = os.environ | {"PATH": f"{hearthd.parent}:{os.environ['PATH']}"}
        return subprocess.run(command, shell=True, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    for arguments in ["init", "issue node", "issue operator", "issue reader", "issue namespace/default engine"]:
        run(f"hearth certs {arguments}").check_returncode()
    node = ConsoleNode(hearthd, tmp_path / "secure", None, "--tls-dir", str(tmp_path / "node"))
    stack.callback(node.kill)
    origin = f"https://{node.http}"
    until(lambda: http_status(f"{origin}/readyz") == 200)
    reader = {"origin": origin, "certPath": tmp_path / "reader/tls.crt", "keyPath": tmp_path / "reader/tls.key"}
    page = visit(origin, ignore_https_errors=True, client_certificates=[reader])

    commands = page.locator("#first-steps .command")
    expect(commands).to_have_count(3)
    put, start, doctor = commands.all_inner_texts()
    for command in [put, start.replace(" -- ", " --dry-run -- "), f"{doctor} --only cluster"]:
        result = run(command)
        assert result.returncode == 0, result.stdout + result.stderr
    expect(page.locator("#summary")).to_contain_text("1 block")
    expect(commands).to_have_count(3)
    check_all_screens(page, "first-steps")

    assert "the node requires TLS; set --tls-dir" in run(put.partition(" --tls-dir")[0]).stderr
