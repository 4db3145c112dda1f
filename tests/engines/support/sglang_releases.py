"""The differences between the tested releases of SGLang that concern the tests."""

import pytest
import sglang

IS_OLDEST = sglang.__version__.startswith("0.5.")

only_oldest = pytest.mark.skipif(not IS_OLDEST, reason="concerns only SGLang 0.5")


def needs_1_0(feature: str) -> pytest.MarkDecorator:
    """Marks a test of a feature that SGLang 0.5 does not have."""
    return pytest.mark.skipif(IS_OLDEST, reason=f"SGLang 0.5 has no {feature}")
