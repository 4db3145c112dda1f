"""The code blocks of the guides, and the changes with which they run on a CPU."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
CODE_BLOCK = re.compile(r"^```(?:sh|python)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Substitution:
    """A text in the commands of a guide, and the text that the tests run in its place."""

    old: str
    new: str


@dataclass(frozen=True)
class Guide:
    """A page whose first example the tests run."""

    path: str
    substitutions: tuple[Substitution, ...] = ()
    section_count: int = 1
    """The number of sections, from the first one, that belong to the example."""

    def read_blocks(self) -> list[str]:
        """Returns the code blocks of the example, after the substitutions. Fails if a substitution matches nothing."""
        blocks = CODE_BLOCK.findall(self._read_example())
        for substitution in self.substitutions:
            is_used = any(substitution.old in block for block in blocks)
            assert is_used, f"the example of {self.path} no longer has {substitution.old!r}; update substitutions.py"
            blocks = [block.replace(substitution.old, substitution.new) for block in blocks]
        return blocks

    def check_output(self, output: str, *quotes: str) -> None:
        """Checks that the page quotes each text as the output of its example, and that the real output has it."""
        for quote in quotes:
            assert f"`{quote}`" in self._read_example()
            assert quote in " ".join(output.split())

    def _read_example(self) -> str:
        _introduction, *sections = (ROOT / self.path).read_text().split("\n## ")
        return "\n".join(sections[: self.section_count])
