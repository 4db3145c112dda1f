"""Detection of engines with the same model that cannot share blocks.

Each engine stores a notice with its traits, the properties that determine the bytes of its blocks, and compares them
with the notice of another engine. Without the resulting warning, engines with different traits would silently never
find each other's blocks.
"""

import hashlib
import json
import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Thread

from ..client import Client
from ..errors import Error
from ..layout import Layout

log = logging.getLogger("hearth")

NOTICE_BYTES = 64 << 10
PAGE_ORDER = "notices of engines, version 1"
PRIORITY = 100
"""Notices have the highest priority, so that they are evicted last."""
PAUSE_SECONDS, PAUSE_SECONDS_MAX = 1, 60
"""Pause between attempts while the store is unavailable."""


def check_compatibility(client: Client, engine: str, model: str, traits: Mapping[str, str]) -> None:
    """Compares an engine with the last different one of its kind that had the same model name or the same weights, and
    logs a warning if they cannot share blocks.

    Runs in the background until the store has answered.
    """
    notices = client.with_layout(Layout(engine, page_order=PAGE_ORDER))
    Thread(target=_check, args=(notices, model, traits), name="hearth-notice", daemon=True).start()


def _check(client: Client, model: str, traits: Mapping[str, str]) -> None:
    own_notice = json.dumps(traits).encode()
    if len(own_notice) > NOTICE_BYTES:
        return
    # A model in a folder is named after the folder, wherever that is.
    names = dict.fromkeys([Path(model).name, traits.get("weights", "")])
    keys = [hashlib.sha256(name.encode()).digest() for name in names if name]
    notices, pause = [bytearray(NOTICE_BYTES) for _ in keys], PAUSE_SECONDS
    try:
        while not _exchange_notices(client, keys, own_notice.ljust(NOTICE_BYTES), notices):
            time.sleep(pause)
            pause = min(2 * pause, PAUSE_SECONDS_MAX)
    except Error:
        # The client was closed.
        return
    mismatches = dict.fromkeys("; ".join(differences(traits, json.loads(notice))) for notice in notices)
    mismatches.pop("", None)
    for mismatch in mismatches:
        log.warning(
            "this engine does not share blocks with another engine of %s, because their bytes differ; %s",
            model,
            mismatch,
        )
    # Replaces the notice, because the other engine may no longer exist. The next engine is compared with this one.
    with suppress(Error):
        if mismatches:
            client.remove(keys)
            _exchange_notices(client, keys, own_notice.ljust(NOTICE_BYTES), notices)


def _exchange_notices(client: Client, keys: list[bytes], own_notice: bytes, notices: list[bytearray]) -> bool:
    """Stores the own notice where there is none, and reads the stored ones. Returns whether the store answered."""
    client.put_from(keys, [own_notice] * len(keys), priority=PRIORITY)
    return all(client.get_into(keys, notices))


def format_traits(traits: Mapping[str, str]) -> str:
    """Formats traits for a layout."""
    return "\n".join(f"{name}: {value}" for name, value in traits.items())


def differences(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Returns the differences between the traits of two engines."""
    return [
        f"{name}: {own.get(name)!r} here, {other.get(name)!r} there"
        for name in sorted(own.keys() | other.keys())
        if own.get(name) != other.get(name)
    ]


def report_untested(engine: str, version: str, tested: Sequence[str]) -> None:
    """Logs a warning if a release of an engine is not among the tested ones."""
    # A suffix such as `+cpu` names a build of the same release.
    if version.partition("+")[0] not in tested:
        log.warning(
            "%s %s has not been tested with Hearth, and shares blocks only with the same release; the tested releases "
            "are %s",
            engine,
            version,
            ", ".join(tested),
        )
