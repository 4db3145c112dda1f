"""The storage backend `HearthHiCache`, which moves pages between SGLang's cache in host memory and Hearth."""
