"""The scheduler part's calls to the cluster: lookups and claims."""
