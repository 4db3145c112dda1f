"""Certificates for a two-tenant cluster, issued as in the guide about tenants."""

import ssl
import subprocess
from pathlib import Path

TENANT = "team-a"
"""The namespace in which the engines of a test run."""
NEIGHBOUR = "team-b"
"""A namespace that must neither see nor change anything of `TENANT`."""


class Certificates:
    """A certificate authority, and one `--tls-dir` directory per role."""

    def __init__(self, hearth: Path, folder: Path) -> None:
        """Creates the files in the new directory `folder` with the `hearth` binary."""
        folder.mkdir()
        subprocess.run([hearth, "certs", "init"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        for role in ("node", "operator", f"namespace/{TENANT}", f"router/{TENANT}", f"namespace/{NEIGHBOUR}"):
            subprocess.run([hearth, "certs", "issue", role], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        self.node = folder / "node"
        self.operator = folder / "operator"
        self.engine = folder / TENANT
        self.gateway = folder / f"{TENANT}-router"
        self.neighbour = folder / NEIGHBOUR


def client_context(tls_dir: Path) -> ssl.SSLContext:
    """Returns the settings with which an HTTP client presents the certificate in `tls_dir` to a node."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The certificate of all nodes has the name `hearth`, whatever their addresses are.
    context.check_hostname = False
    context.load_verify_locations(tls_dir / "ca.crt")
    context.load_cert_chain(tls_dir / "tls.crt", tls_dir / "tls.key")
    return context
