"""What adapters share about the jobs of a client: repeated lookups, the tiers in their results, and their early end."""
