"""A browser for the tests of the console. `SCREENSHOTS=FOLDER` keeps pictures of the states that are tested."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from console_nodes import TIMEOUT_MS
from playwright.sync_api import Browser, Page, expect, sync_playwright

expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    program = shutil.which("chromium")
    assert program, "chromium is not on PATH; run scripts/setup.sh deploy"
    with sync_playwright() as playwright:
        # Chromium has no sandbox for root.
        yield playwright.chromium.launch(executable_path=program, chromium_sandbox=os.geteuid() != 0)


@pytest.fixture
def visit(browser: Browser, stack: ExitStack) -> Iterator[Callable[..., Page]]:
    """Opens a page. Errors of scripts, and violations of the content security policy, fail the test."""
    errors: list[str] = []

    def open_page(url: str, width: int = 1280, **options: object) -> Page:
        context = stack.enter_context(browser.new_context(viewport={"width": width, "height": 900}, **options))
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
        page.goto(url)
        return page

    yield open_page
    assert errors == []
