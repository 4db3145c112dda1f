"""The `HearthHiCache` storage backend, which moves pages between SGLang's host cache and Hearth."""
