"""The golden files of a release, and the programs that record them (docs/internals/release.md)."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
GOLDEN = ROOT / "tests/release/golden"
