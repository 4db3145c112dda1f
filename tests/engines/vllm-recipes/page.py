"""The table of results in the page on compatibility. With the variable `HEARTH_WRITE_DOCS`, each test writes its row."""

import os
from pathlib import Path
from typing import Any

from recipes import RECIPES

PAGE = Path(__file__).parents[3] / "docs/integrations/compatibility.md"
HEADER = """\
| recipe | model | fake GPU | flags | speculation | selected backends | tokens in a page | own cache | Hearth |
|---|---|---|---|---|---|---|--:|--:|
"""


def read_rows() -> dict[str, str]:
    """Returns the lines of the table by the names of their recipes."""
    _, rest = PAGE.read_text().split(HEADER)
    rows = {}
    for line in rest.splitlines(keepends=True):
        if not line.startswith("|"):
            break
        rows[line.split()[1]] = line
    return rows


def check_row(name: str, description: dict[str, Any], own_tokens: int, loaded_tokens: int) -> None:
    """Checks that the table has the result of a recipe. `description` is the result of `Engine.describe`."""
    recipe = RECIPES[name]
    flags = f"{recipe.parallelism} {recipe.flags}".strip()
    cells = [
        name,
        recipe.model,
        recipe.gpu.name,
        f"`{flags}`" if flags else "none",
        f"`{recipe.speculation}`, {recipe.draft_tokens}" if recipe.speculation else "none",
        ", ".join(f"`{backend}`" for backend in description["backends"]),
        "; ".join(f"{tokens:,}" for tokens in description["page_tokens"]),
        f"{own_tokens:,}",
        f"{loaded_tokens:,}",
    ]
    row = f"| {' | '.join(cells)} |\n"
    if os.environ.get("HEARTH_WRITE_DOCS"):
        _write_row(name, row)
    assert read_rows().get(name) == row, f"{PAGE} is out of date; run `HEARTH_WRITE_DOCS=1 make test SUITE=vllm-recipes`"


def _write_row(name: str, row: str) -> None:
    rows = read_rows()
    old_table = HEADER + "".join(rows.values())
    rows[name] = row
    new_table = HEADER + "".join(rows.get(recipe, "") for recipe in RECIPES)
    PAGE.write_text(PAGE.read_text().replace(old_table, new_table))
