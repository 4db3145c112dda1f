"""The demonstration and the benchmarks that need real vLLM engines. `python -m hearth_agents --help` lists them.

Each command starts its own engines, store and router on this host, and stops them at its end.
"""

import sys
import time


class RunError(Exception):
    """An invalid option, or a failed process or request. The message is for the user."""


def log(step: str) -> None:
    """Shows the progress on standard error."""
    print(f"{time.strftime('%H:%M:%S')} {step}", file=sys.stderr)
