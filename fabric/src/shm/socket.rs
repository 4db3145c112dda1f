//! Unix sockets of a host's nodes, in a folder where clients find them without configuration.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// Environment variable with the folder, for nodes and clients; `off` disables shared memory.
pub const SOCKET_DIR_VARIABLE: &str = "HEARTH_SOCKET_DIR";

/// Returns the folder for the sockets of this host's nodes: the value of [`SOCKET_DIR_VARIABLE`], else a folder of the
/// user's session, else `/run/hearth` for root. `None` if there is none of these.
pub fn default_socket_dir() -> Option<PathBuf> {
    if let Some(dir) = std::env::var_os(SOCKET_DIR_VARIABLE).filter(|dir| !dir.is_empty()) {
        if dir == "off" {
            return None;
        }
        return Some(dir.into());
    }
    if let Some(session) = std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        return Some(PathBuf::from(session).join("hearth"));
    }
    if rustix::process::geteuid().is_root() {
        return Some("/run/hearth".into());
    }
    None
}

/// Returns the socket path of the node whose block service has the address `data_address` (`host:port`).
pub fn socket_path(dir: &Path, data_address: &str) -> PathBuf {
    dir.join(format!("{data_address}.sock"))
}

/// The socket file of a node. Dropping this removes it.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl SocketFile {
    /// Creates the Unix socket in `dir` for the node whose block service has the address `data_address`, and listens on
    /// it.
    ///
    /// The caller must listen at `data_address` already. No other running node can then own an existing socket file of
    /// that name, so the file is replaced.
    ///
    /// # Errors
    /// Any error of the system: the folder cannot be created or written, or the path is too long for a socket.
    pub fn bind(dir: &Path, data_address: &str) -> io::Result<(Self, UnixListener)> {
        // Without TLS, a process that can open the socket can read every block in the arena.
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;

        let path = socket_path(dir, data_address);
        match fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        Ok((Self(path), listener))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::debug!(%error, path = %self.0.display(), "fabric: the socket file could not be removed");
        }
    }
}
