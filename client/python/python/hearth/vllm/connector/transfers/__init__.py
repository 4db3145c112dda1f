"""The loads and saves of a worker, by the GPU transport or by the portable path through host memory."""
