"""Code shared by the inference engine integrations. An integration is also called an *adapter*.

The adapters use these terms, in addition to those in `docs/glossary.md`:

A *page* is the unit in which an engine allocates its KV cache. vLLM calls it a block. Page 0 is a placeholder that no load
writes. A *step* is one forward pass over a batch of requests. The engine's *scheduler* plans each step, and its *workers*,
one for each GPU, compute it.

A *part* is the share of a segment or a snapshot that one worker stores as one Hearth block. A *window* holds the last tokens
of a prompt, for layers that attend only to those. A *state* is what recurrent layers, such as Mamba's, keep in place of keys
and values.

*Traits* are an engine's named properties that determine the bytes of its blocks. They are part of its layout.
"""
