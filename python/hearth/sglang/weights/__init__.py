"""The weights of a running SGLang: the requests that change them, and the checksums of their parameters."""
