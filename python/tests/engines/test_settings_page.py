"""Tests that the reference of the engines' settings agrees with the adapters."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def accepted_settings() -> set[str]:
    """Returns the fields of all classes of settings. The adapters cannot be imported without their engines."""
    names = set()
    for file in ROOT.glob("python/hearth/*/settings.py"):
        classes = [node for node in ast.parse(file.read_text()).body if isinstance(node, ast.ClassDef)]
        for settings in classes:
            for member in settings.body:
                if isinstance(member, ast.AnnAssign) and "ClassVar" not in ast.unparse(member.annotation):
                    names.add(ast.unparse(member.target))
    return names


def test_the_tables_list_exactly_the_settings_that_the_adapters_accept():
    page = (ROOT / "docs/reference/engine-settings.md").read_text()
    listed = re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE)
    assert set(listed) == accepted_settings()
