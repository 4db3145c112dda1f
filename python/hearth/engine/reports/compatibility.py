"""Detection of engines with the same model that cannot share blocks.

Each engine registers its traits, the properties that determine its block bytes, and receives the traits of other engines that
serve its model. Without the resulting warning, engines with different traits would silently never find each other's blocks.
"""

import json
import logging
from collections.abc import Mapping, Sequence

log = logging.getLogger("hearth")


def log_differences(model: str, traits: Mapping[str, str], other_traits: Sequence[str]) -> None:
    """Warns if other engines that serve `model` have different traits from this engine, and therefore share no blocks with
    it.

    `other_traits` holds one JSON object per engine. Identical differences are logged once.
    """
    mismatches = []
    for text in other_traits:
        try:
            mismatch = "; ".join(differences(traits, dict(json.loads(text))))
        except (ValueError, TypeError, RecursionError):
            # Any client of the namespace may have registered the text.
            continue
        if mismatch and mismatch not in mismatches:
            mismatches.append(mismatch)

    for mismatch in mismatches:
        log.warning(
            "this engine does not share blocks with another engine of %s, because their bytes differ; %s", model, mismatch
        )


def format_traits(traits: Mapping[str, str]) -> str:
    """Returns traits as text for a `Layout`, one per line. Changing this format makes stored blocks unreachable."""
    return "\n".join(f"{name}: {value}" for name, value in traits.items())


def differences(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Returns the differences between two engines' traits."""
    return [
        f"{name}: {own.get(name)!r} here, {other.get(name)!r} there"
        for name in sorted(own.keys() | other.keys())
        if own.get(name) != other.get(name)
    ]


def report_untested(engine: str, version: str, tested: Sequence[str]) -> None:
    """Logs a warning if an engine release is untested."""
    # A suffix such as `+cpu` names a build of the same release.
    release = version.partition("+")[0]
    if release not in tested:
        log.warning(
            "%s %s has not been tested with Hearth, and shares blocks only with the same release; the tested releases are %s",
            engine,
            version,
            ", ".join(tested),
        )
