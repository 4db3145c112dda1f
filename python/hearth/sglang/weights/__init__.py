"""A running SGLang engine's weights: the requests that change them, and their parameter checksums."""
