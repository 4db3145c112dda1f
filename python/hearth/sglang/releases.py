"""The tested releases of SGLang."""

import sglang

from ..engine.reports.compatibility import report_untested

TESTED = ("1.0.1",)
"""The releases that the tests pin."""


def check_release() -> None:
    """Logs a warning if this release of SGLang is untested."""
    report_untested("SGLang", sglang.__version__, TESTED)
