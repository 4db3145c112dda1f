"""The loads and saves of a worker: the portable path through host memory, for every device that PyTorch supports."""
