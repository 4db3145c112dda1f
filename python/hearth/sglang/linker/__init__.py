"""The `HearthLinker` linker, which moves pages between SGLang's GPU and Hearth without SGLang's host cache.

    sglang serve MODEL --page-size 64 --enable-unified-cache-external-linker \\
      --unified-cache-external-linker-backend dynamic --unified-cache-external-linker-config \\
      '{"linker": "HearthLinker", "linker_module_path": "hearth.sglang", "linker_extra_config": {"addr": "127.0.0.1:7400"}}'

`LinkerSettings` documents the other extra config keys.

A *linker* is SGLang's plugin for a store that the GPU reaches directly. SGLang keeps its cached prompts in a *radix tree*, in
which each node holds the pages for a run of tokens. It looks up and loads a prompt while the request is in its queue, and
saves (*offloads*) one node at a time. Each tensor parallel rank has its own scheduler and its own linker. A *slot* is one
token's position in the device pool.
"""
