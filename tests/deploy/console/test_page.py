"""The web console in Chromium, on real nodes."""

import re
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from console_checks import cells, check_accessibility
from console_nodes import ConsoleNode, Engine, http_status, prompt, start_cluster
from playwright.sync_api import Page, expect

from hearth_testkit import free_port, until

HOSTILE = '<img src=x onerror="document.title=1">\u202e\n'
PAGE_BYTES_MAX = 300_000


@pytest.fixture(scope="module")
def used(hearthd: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ConsoleNode]]:
    """Two nodes with blocks. The first has placed requests, and counts nothing further."""
    with ExitStack() as stack:
        nodes = start_cluster(stack, hearthd, tmp_path_factory.mktemp("used"), 2)
        nodes[0].run("get", *nodes[0].put(48))
        nodes[1].put(16)
        llama, hostile = Engine(nodes[0], "engine-0", "llama"), Engine(nodes[0], HOSTILE, HOSTILE)
        for engine, session in [(llama, "agent-7"), (hostile, HOSTILE)]:
            stack.callback(engine.publisher.close)
            engine.store(prompt(0, 6))
            engine.store(prompt(5_000, 2))
            engine.evict(prompt(5_000, 2))
            engine.place(prompt(5_000, 2))
            for turn in range(3):
                engine.place(prompt(0, 6) + prompt(1_000 * (turn + 1), 2), session)
            engine.report(engine=1_000, hearth=2_500, computed=500, not_stored=400, unusable=100, saved_ms=1_500)
        yield nodes


def expect_only_missing_voter(page: Page) -> None:
    """A healthy cluster of two nodes has this one problem."""
    expect(page.locator("#verdict")).to_have_text("1 problem")
    expect(page.locator("#problems")).to_contain_text("only 2 of 3 voters")


def test_numbers_equal_the_metrics(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    node = used[0]
    page = visit(node.url)
    expect_only_missing_voter(page)
    expect(page.locator("#serving")).to_contain_text("2 of 2 responding")
    # The capacity of the cache is that of the disks.
    expect(page.locator("#overview dl > :first-child .figure")).to_have_text(page.locator("#nvme .figure").inner_text())
    expect(page.locator("#eviction-age")).to_contain_text("No recent evictions")
    for tier in ["host", "nvme"]:
        blocks, used_bytes = (
            sum(each.metric(name, f'tier="{tier}"') for each in used) for name in ["hearth_tier_blocks", "hearth_tier_used_bytes"]
        )
        assert blocks == 64
        expect(page.locator(f"#{tier}")).to_contain_text(f"{blocks} blocks")
        expect(page.locator(f"#{tier} .figure")).to_contain_text(f"{used_bytes / 2**20:.1f} MiB of")

    # The page begins with the prompt tokens of both models.
    expect(page.locator("#sections > #savings:first-child")).to_be_visible()
    for source, tokens in [("engine", 2_000), ("hearth", 5_000), ("computed", 1_000)]:
        assert node.metric("hearth_router_prompt_tokens_total", f'source="{source}"') == tokens
        expect(page.locator(f"#tokens-{source} .figure")).to_have_text(f"{tokens:,} tokens")
    expect(page.locator("#time-saved")).to_contain_text(re.compile(r"3\.0 s estimated.*87\.5%"))
    expect(cells(page, "causes", "All models").nth(1)).to_have_text("200 20.0%")
    expect(page.locator("#causes li", has_text="Stored but unusable")).to_contain_text("snapshot")
    # An engine counts as running only shortly after a report.
    row = [re.compile("[01]"), "87.5%", "1,000 25.0%", "2,500 62.5%", "500 12.5%", "1.5 s"]
    expect(cells(page, "models", "llama")).to_have_text(row)
    for reason, title in [("evicted", "Evicted"), ("never_stored", "Never stored")]:
        counts = [node.metric(f"hearth_{source}_misses_total", f'reason="{reason}"') for source in ["router", "lookup"]]
        expect(cells(page, "misses", title)).to_have_text([*map(str, counts), "Explain"])

    # Three requests have found 6 of their 8 blocks.
    expect(cells(page, "sessions", "agent-7")).to_have_text(["3", re.compile("ago"), "75.0%"])
    expect(cells(page, "prefixes", "llama")).to_have_text(["96", "3"])

    counters = page.request.get(node.url + "console/status").json()["history"]["counters"]
    for name, label, value in [("transferred_bytes", "operation", "put"), ("router_prompt_tokens", "source", "hearth")]:
        expected = node.metric(f"hearth_{name}_total", f'{label}="{value}"')
        assert counters[f"hearth_{name}_total:{value}"][-1] == expected > 0


def test_charts_show_the_rates_of_the_history(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit(used[0].url)
    status = page.request.get(used[0].url + "console/status").json()
    status["history"] = {
        "ages_ms": [60_000, 50_000, 30_000, 10_000, 0],
        "counters": {
            "hearth_transferred_bytes_total:get": [0, 10 << 20, 10 << 20, 10 << 20, 40 << 20],
            "hearth_router_prompt_tokens_total:engine": [0, 10, 10, 20, 40],
            "hearth_router_prompt_tokens_total:hearth": [0, 0, 0, 30, 60],
            "hearth_router_prompt_tokens_total:computed": [0, 30, 30, 40, 40],
        },
    }
    page.route("**/status", lambda route: route.fulfill(json=status))
    expect(page.locator("#throughput dd")).to_have_text(["3.0 MiB/s now", "0 B/s now"])
    expect(page.locator("#hit-rate dd")).to_have_text(["90.0% now", "60.0% now"])
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("slider", name="Throughput").press("ArrowLeft")
    expect(page.locator("#throughput dd").first).to_contain_text("0 B/s at")
    page.get_by_role("slider", name="Hit rate").press("Home")
    page.get_by_role("slider", name="Hit rate").press("ArrowRight")
    expect(page.get_by_role("slider", name="Hit rate")).to_have_attribute("aria-valuetext", re.compile("rate 25.0%"))
    # The axis has two minutes, so this is 50 seconds ago.
    plot = page.locator("#throughput .plot")
    plot.hover(position={"x": plot.bounding_box()["width"] * 70 / 120, "y": 10})
    expect(page.locator("#throughput dd").first).to_contain_text("1.0 MiB/s at")


def test_chart_shows_the_hit_rate_at_other_capacities(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit(used[0].url)
    card = page.locator("#capacity-curve")
    expect(card.get_by_role("heading")).to_have_text("Would more disk space help?")
    expect(card).to_contain_text("Too little traffic for a curve")
    expect(card.locator(".plot")).to_have_count(0)

    status = page.request.get(used[0].url + "console/status").json()
    hit_rates = {0.25: 0.4, 0.5: 0.6, 1: 0.8, 2: 0.9, 4: 0.95}
    points = [{"capacity_factor": each, "capacity_bytes": each * 2**40, "hit_rate": rate} for each, rate in hit_rates.items()]
    status["cluster"]["console"]["hit_rates"] = {"points": points, "tracked_bytes": 1.5 * 2**40}
    page.route("**/status", lambda route: route.fulfill(json=status))
    expect(card.locator(".figure")).to_have_text(["40.0%", "60.0%", "80.0%", "90.0%", "95.0%"])
    expect(card.locator("dl > div").nth(2)).to_have_text("Now80.0% 1.0 TiB")
    expect(card.locator(".line")).to_have_attribute("d", "M0.00,60.00 25.00,40.00 50.00,20.00 75.00,10.00 100.00,5.00h0")
    expect(card).to_contain_text("The traffic so far has 1.5 TiB of distinct blocks")
    check_accessibility(page, "capacity")
    page.set_viewport_size({"width": 360, "height": 900})
    check_accessibility(page, "capacity-narrow")


def test_findings_are_problems_with_fixes(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit(used[0].url)
    expect(page.locator("#serving")).to_contain_text("2 of 2 responding")
    status = page.request.get(used[0].url + "console/status").json()
    # The page has no rules of its own, so it also shows a finding that no build knows.
    status["findings"] = [
        {"code": "hot", "level": "error", "title": "Too hot", "facts": "node-2 (<b>90 C</b>)", "fix": "run `fan`"},
        {"code": "loud", "level": "warning", "title": "Too loud", "facts": "node-1", "fix": "wait"},
    ]
    page.route("**/status", lambda route: route.fulfill(json=status))
    expected = ["ErrorToo hotnode-2 (<b>90 C</b>)Fix: Run fan.", "WarningToo loudnode-1Fix: Wait."]
    expect(page.locator("#problems li")).to_have_text(expected)


def test_names_of_tenants_are_text(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit(used[0].url)
    for section in ["models", "prefixes", "sessions"]:
        expect(page.locator(f"#{section}")).to_contain_text(HOSTILE[:-2] + r"\u{202e}\n")
    page.get_by_role("button", name="Explain: Evicted").click()
    expect(page.get_by_role("dialog").locator("tbody")).to_be_visible()
    expect(page.locator("img")).to_have_count(0)
    # The policy also stops a future mistake in a script.
    assert page.evaluate("try { document.body.innerHTML = '<b>'; false } catch { true }")


def test_keyboard_reaches_the_explanation_and_updates_keep_the_focus(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit(used[0].url)
    explain = page.get_by_role("button", name="Explain: Evicted")
    expect(explain).to_be_visible()
    until(lambda: page.keyboard.press("Tab") or page.evaluate("document.activeElement.id") == "explain-evicted")
    expect(page.locator("#updated")).not_to_have_text(page.locator("#updated").inner_text())
    expect(explain).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("Cached: 0 of 2 blocks. First missing block: evicted.")
    check_accessibility(page, "explanation")
    page.keyboard.press("Escape")
    expect(explain).to_be_focused()


@pytest.mark.parametrize(("theme", "width"), [("light", 1280), ("dark", 360)])
def test_themes_are_accessible(used: list[ConsoleNode], visit: Callable[..., Page], theme: str, width: int) -> None:
    page = visit(used[0].url, width, color_scheme=theme)
    is_dark = "parseInt(getComputedStyle(document.body).backgroundColor.slice(4)) < 128"
    expect(page.locator("#sessions")).to_be_visible()
    assert page.evaluate(is_dark) == (theme == "dark")
    check_accessibility(page, theme)
    page.get_by_role("button", name="theme").press("Space")
    page.reload()
    assert page.evaluate(is_dark) != (theme == "dark")


def test_page_is_small_and_needs_only_its_node(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page = visit("about:blank")
    requests = []
    page.on("request", requests.append)
    page.goto(used[0].url)
    expect(page.locator("#sessions")).to_be_visible()
    assert all(request.url.startswith(used[0].url) and request.method == "GET" for request in requests)
    first = {request.url: request for request in reversed(requests)}.values()
    size = sum(len(request.response().body()) for request in first)
    loaded_ms = page.evaluate("performance.getEntriesByName(location + 'console/status')[0].responseEnd")
    print(f"{size} bytes in {len(first)} requests, loaded in {loaded_ms:.0f} ms")
    assert size < PAGE_BYTES_MAX


def test_other_sites_may_link_to_the_page_but_not_read_it(used: list[ConsoleNode], visit: Callable[..., Page]) -> None:
    page, url = visit("about:blank"), used[0].url
    page.route("http://wiki.example/", lambda route: route.fulfill(content_type="text/html", body=f"<a href={url}>x</a>"))
    page.goto("http://wiki.example/")
    page.get_by_role("link").click()
    expect_only_missing_voter(page)
    for path in ["console/status", "console/explain?reason=evicted"]:
        for headers in [{"origin": "http://wiki.example"}, {"sec-fetch-site": "cross-site"}, {"host": "rebound.example"}]:
            with pytest.raises(urllib.error.HTTPError, match="403"):
                urllib.request.urlopen(urllib.request.Request(url + path, headers=headers))


def test_page_follows_a_cluster_from_its_start_through_failures(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
) -> None:
    first, second, third = start_cluster(stack, hearthd, tmp_path, 3)
    page = visit(first.url)
    problems, transfers = page.locator("#problems"), page.locator("#transfers")
    expect(page.locator("#first-steps")).to_contain_text(f"hearth put - --ack host --addr {first.addr}")
    expect(page.locator("#verdict")).to_have_text("No problems")
    check_accessibility(page, "empty")

    first.run("policy", "set", "--transfer-rate", "1KiB")
    third.put(200)
    expect(page.locator("#summary")).to_contain_text("200 blocks")
    expect(page.locator("#first-steps li")).to_have_count(3)
    first.run("node", "drain", "node-3")
    expect(transfers).to_contain_text(re.compile(r"Drain of node-3\d+ blocks \(.*MiB\) left"))
    first.run("policy", "set", "--transfer-rate", "1GiB")
    expect(transfers).to_contain_text("hearth node remove 3")
    first.run("node", "undrain", "node-3")

    first.run("policy", "set", "--replicas", "3", "--transfer-rate", "1KiB")
    expect(transfers).to_contain_text(re.compile(r"\d+ replicas \(.*\) left to copy"))
    Engine(first, "engine-0", "llama").publisher.close()
    expect(page.locator("#first-steps")).to_be_hidden()
    third.kill()
    for text in ["Nodes are downnode-3 (node 3)", "hearth node remove ID --force", "Too few nodes", "engine engine-0"]:
        expect(problems).to_contain_text(text)
    check_accessibility(page, "problems")

    second.pause()
    expect(problems).to_contain_text("Nodes do not respondnode-2")
    expect(problems).to_contain_text("has no leader")
    second.resume()

    first.kill()
    expect(problems).to_contain_text("This node does not respond")
    expect(page.locator("#summary")).to_contain_text("old")
    expect(page.locator("#nodes")).to_contain_text("node-2")
    check_accessibility(page, "stale")
    first.begin()
    expect(problems).not_to_contain_text("This node does not respond")


def test_node_without_a_cluster_names_what_it_waits_for(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
) -> None:
    seed = f"127.0.0.1:{free_port()}"
    node = ConsoleNode(hearthd, tmp_path / "node", seed)
    stack.callback(node.kill)
    until(lambda: http_status(node.url) == 200)
    expect(visit(node.url).locator("#problems")).to_contain_text(re.compile(f"A node is not ready.*{seed}"))


def test_tls_requires_the_role_reader_or_operator(
    hearthd: Path, tmp_path: Path, stack: ExitStack, visit: Callable[..., Page]
) -> None:
    def issue(role: str | None) -> Path:
        folder = tmp_path / (role or "ca").replace("/", "-")
        folder.mkdir()
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3 -keyout tls.key -out tls.crt"
        signed = (
            f"-subj /CN=hearth -CA ../ca/tls.crt -CAkey ../ca/tls.key -addext basicConstraints=CA:FALSE "
            f"-addext subjectAltName=DNS:hearth,URI:hearth://{role}"
        )
        subprocess.run(f"{command} {signed if role else '-subj /CN=ca'}".split(), cwd=folder, check=True, capture_output=True)
        shutil.copy(tmp_path / "ca/tls.crt", folder / "ca.crt")
        return folder

    issue(None)
    node = ConsoleNode(hearthd, tmp_path / "secure", None, "--tls-dir", str(issue("node")))
    stack.callback(node.kill)
    origin = f"https://{node.http}"
    until(lambda: http_status(f"{origin}/readyz") == 200)
    for role in ["reader", "operator", "namespace/default", None]:
        folder = role and issue(role)
        certificates = [{"origin": origin, "certPath": folder / "tls.crt", "keyPath": folder / "tls.key"}] if role else []
        page = visit(origin, ignore_https_errors=True, client_certificates=certificates)
        if role in ["reader", "operator"]:
            expect(page.locator("#problems")).to_contain_text(re.compile("A certificate expires soon.*in 2 days"))
        else:
            expect(page.locator("body")).to_contain_text("needs a certificate with the role reader or operator")
            for path in ["status", "explain?reason=evicted"]:
                assert page.goto(f"{origin}/console/{path}").status == 403
