"""Tables in Markdown."""

from collections.abc import Sequence
from statistics import median


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Returns a table without a line break at its end."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_median(values: Sequence[float], template: str) -> str:
    """Returns the median, and the range unless its ends look equal. `template` formats one value, as `{:.1f} s` does."""
    lowest = template.format(min(values))
    highest = template.format(max(values))
    if lowest == highest:
        return lowest
    return f"{template.format(median(values))} ({lowest} to {highest})"
