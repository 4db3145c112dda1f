"""What an engine reports to the cluster: its layout, its problems, its prompt token sources, and its speed."""
