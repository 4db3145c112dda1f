"""What an engine reports to the cluster: its layout, its problems, the sources of its prompt tokens, and its speed."""
