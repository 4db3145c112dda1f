"""The `HearthConnector` KV connector: its scheduler part plans transfers, and its worker parts execute them.

A connector is vLLM's plugin for an external KV cache. vLLM works in *steps*. Its scheduler chooses a step's requests and
allocates their pages, and each worker then runs one forward pass. The scheduler part sends a `TransferPlan` to the workers
with each step, and they respond with a `WorkerReport` in its output.

vLLM divides a model's layers into *groups* with the same cache type. A request has one page number list per group. A *block*
is the shortest run of tokens that has whole pages in every group.
"""
