"""Job utilities shared by the adapters: lookup retries, tier ordering, and early cancellation."""
