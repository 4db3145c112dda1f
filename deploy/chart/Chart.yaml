apiVersion: v2
name: hearth
description: A cluster-wide KV cache for LLM inference engines, in the memory and on the NVMe disks of GPU hosts
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
keywords: [llm, kv-cache, vllm, sglang]
