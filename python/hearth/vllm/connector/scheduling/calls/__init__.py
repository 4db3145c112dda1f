"""The calls of the scheduler part to the cluster: lookups and claims."""
