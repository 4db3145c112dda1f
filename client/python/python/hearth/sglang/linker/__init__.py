"""The linker `HearthLinker`, which moves pages between SGLang's GPU and Hearth without SGLang's cache in host memory.

    sglang serve MODEL --page-size 64 --enable-unified-cache-external-linker \\
      --unified-cache-external-linker-backend dynamic --unified-cache-external-linker-config \\
      '{"linker": "HearthLinker", "linker_module_path": "hearth.sglang", "linker_extra_config": {"addr": "127.0.0.1:7400"}}'

`LinkerSettings` documents the further keys of the extra config.
"""
