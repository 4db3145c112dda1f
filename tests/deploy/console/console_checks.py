"""Checks of an open page of the console."""

import json
import os
import re

from axe_playwright_python.sync_playwright import Axe
from console_nodes import ConsoleNode
from playwright.sync_api import Locator, Page, expect

CAUSES = ["not_stored", "unusable", "cheaper_to_compute", "late_or_failed", "not_allowed"]
SOURCES = ["engine", "hearth", "computed"]
CLIPPED = """[...document.querySelectorAll(".scroll, .name, .figure")].filter((each) => each.scrollWidth > each.clientWidth + 1)
    .map((each) => each.ariaLabel ?? each.textContent)"""
"""A script that returns the tables, names and figures that are wider than their space."""


def check_accessibility(page: Page, state: str) -> None:
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{state}.png", full_page=True)
    # With `preload`, axe would request the style sheet in a way that the policy of the page refuses.
    results = Axe().run(page, options={"resultTypes": ["violations"], "preload": False})
    assert results.violations_count == 0, results.generate_report()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page scrolls sideways"
    assert page.evaluate(CLIPPED) == []


def check_all_screens(page: Page, state: str) -> None:
    """Checks the page on a desktop and on a phone, in both themes."""
    for width, theme in [(390, "dark"), (390, "light"), (1280, "dark"), (1280, "light")]:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=theme)
        expect(page.locator("html")).to_have_attribute("data-theme", theme)
        check_accessibility(page, f"{state}-{width}-{theme}")


def cells(page: Page, section: str, row: str) -> Locator:
    return page.locator(f"#{section} tbody tr", has=page.locator("th", has_text=row)).locator("td")


def expect_same_as_status(page: Page, node: ConsoleNode) -> dict:
    """Checks that the page has the numbers, states and problems of `hearth status`, and returns the JSON of that command.

    The numbers of the cluster must not change meanwhile.
    """
    status = json.loads(node.status("-o", "json"))
    text = node.status()
    expect(page.locator("#problems h3")).to_have_text([finding["title"] for finding in status["findings"]])
    blocks = "number of blocks unknown" if status["blocks"] is None else f" {status['blocks']:,} block"
    expect(page.locator("#summary")).to_contain_text(blocks)
    expect(page.locator("#hits .figure")).to_have_text(f"{status['stores']['hits']:,} blocks")
    capacity, responding, members = re.search(r"capacity +(\S+ \S+) on (\d+) of (\d+) nodes", text).groups()
    used = re.search(r"\nused +(\S+ \S+)", text)[1]
    expect(page.locator("#capacity .figure")).to_have_text(f"{used} of {capacity}")
    expect(page.locator("#serving .figure")).to_have_text(f"{responding} of {members} responding")
    expect(page.locator("#overview .caveat")).to_have_text(
        [re.compile(status["caveats"]["cache"])] if responding != members else []
    )

    for each in status["nodes"]:
        row = cells(page, "nodes", each["node"]["name"])
        expect(row.first.locator(".state")).to_have_text(each["node"]["state"])
        expect(row.nth(4)).to_have_text(re.compile(f"^{each['hits']:,} " if "hits" in each else "^\u2013"))

    if status["models"] is None:
        assert "engines       unknown: " in text
        expect(page.locator("#savings")).to_contain_text("Unknown: ")
        expect(page.locator("#models, #causes, #savings .figure, #first-steps")).to_have_count(0)
    for model in status["models"] or []:
        expect_same_model(page, model, text)
    return status


def expect_same_model(page: Page, model: dict, status_text: str) -> None:
    """Compares the rows of a model with those in the two tables of `hearth status`."""
    if model["computed_tokens"] is None:
        expect(cells(page, "models", model["name"])).to_have_text([str(model["engines"]), *5 * ["unknown"]])
        return
    # A long name continues on the next lines of the table.
    printed = [line for line in status_text.splitlines() if "%" in line and model["name"].startswith(line.split()[0])]
    hit_rate, *source_shares = re.findall(r"[\d.]+%", printed[0])
    saved_time = printed[0].rpartition(")")[2].strip()
    sources = [f"{model[f'{source}_tokens']:,} {share}" for source, share in zip(SOURCES, source_shares, strict=True)]
    expect(cells(page, "models", model["name"])).to_have_text([re.compile(r"^\d"), hit_rate, *sources, saved_time])

    cause_shares = re.findall(r"[\d.]+%", printed[1])
    causes = [f"{model['computed_tokens_by_cause'][cause]:,} {share}" for cause, share in zip(CAUSES, cause_shares, strict=True)]
    expect(cells(page, "causes", model["name"])).to_have_text(causes)
