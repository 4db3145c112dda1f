"""The linker `HearthLinker`, which moves pages between SGLang's GPU and Hearth without SGLang's cache in host memory.

    sglang serve MODEL --page-size 64 --enable-unified-cache-external-linker \\
      --unified-cache-external-linker-backend dynamic --unified-cache-external-linker-config \\
      '{"linker": "HearthLinker", "linker_module_path": "hearth.sglang", "linker_extra_config": {"addr": "127.0.0.1:7400"}}'

`LinkerSettings` documents the further keys of the extra config.

A *linker* is SGLang's plugin for a store that the GPU reaches directly. SGLang keeps its cached prompts in a *radix tree*, in
which each node has the pages of a run of tokens. It looks up and loads a prompt while the request is in its queue, and saves
(*offloads*) one node at a time. Each tensor parallel rank has its own scheduler and its own linker. A *slot* is the position of
one token in the device's pool.
"""
