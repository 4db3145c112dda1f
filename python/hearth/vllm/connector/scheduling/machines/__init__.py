"""What a request loads and saves: two state machines, and their estimates. Nothing here does I/O or imports vLLM."""
