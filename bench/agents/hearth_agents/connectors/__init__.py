"""Modules that vLLM imports into its engines: a meter for any KV connector, and shims for those that expect a GPU."""

METERED_MODULE_VARIABLE = "AGENTS_METERED_MODULE"
"""Names the module of the connector that the meter wraps. It is empty for a connector that vLLM has registered itself."""
METER_FILE_VARIABLE = "AGENTS_METER_FILE"
"""Names the file to which the meter appends its readings."""
