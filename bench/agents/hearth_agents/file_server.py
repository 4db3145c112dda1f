"""A file server, through which simulated hosts share a directory."""

import socket
from contextlib import ExitStack
from pathlib import Path

from . import RunError
from .network import Host, run_command

FILE_SERVER = "file-server"
FILE_SERVER_PORT = 2222
FILE_CLIENT = "file-client"
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")


def share_folder(cleanup: ExitStack, server: Host, hosts: list[Host]) -> None:
    """Mounts a directory on the server's disk as each host's `shared_folder`.

    The file system is SFTP without encryption, because it needs no kernel support beyond FUSE. The server has no
    authentication, so all hosts must belong to a `Network`.
    """
    if not SFTP_SERVER.exists():
        raise RunError("the program sftp-server is missing: install openssh-sftp-server")
    server.shared_folder = server.disk / "shared"
    server.shared_folder.mkdir()
    source = f"{server.address}:{server.shared_folder}"
    listener = f"TCP-LISTEN:{FILE_SERVER_PORT},fork,nodelay"
    server.processes.start(FILE_SERVER, "socat", listener, f"EXEC:{SFTP_SERVER},nofork")
    server.processes.wait_until(FILE_SERVER, lambda: accepts_connections(server.address, FILE_SERVER_PORT))

    for host in hosts:
        host.shared_folder.mkdir()
        # Without the caches, a host sees the files of the others immediately.
        options = f"directport={FILE_SERVER_PORT},dir_cache=no,max_conns=4"
        host.processes.start(FILE_CLIENT, "sshfs", "-f", "-o", options, source, host.shared_folder)
        host.processes.wait_until(FILE_CLIENT, host.shared_folder.is_mount)
        # A process that waits for a frozen server cannot be killed before the client has ended.
        cleanup.callback(run_command, f"umount --lazy --no-canonicalize {host.shared_folder}")
        cleanup.callback(host.processes.kill, FILE_CLIENT)


def accepts_connections(address: str, port: int) -> bool:
    """Returns true, or raises `OSError` if no server listens at the address."""
    socket.create_connection((address, port)).close()
    return True
