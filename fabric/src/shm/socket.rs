//! Unix sockets for a host's nodes, in a directory where clients find them without configuration.
//!
//! A file beside each socket contains its node's control address. The node locks that file while it runs.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use hearth_proto::limits::NODE_TEXT_BYTES_MAX;

/// Environment variable that names the socket directory, for nodes and clients; `off` disables shared memory.
pub const SOCKET_DIR_VARIABLE: &str = "HEARTH_SOCKET_DIR";
/// Extension for the control address file, which replaces the socket's extension.
const CONTROL_EXTENSION: &str = "control";
/// Running nodes of one host that a client considers.
const LOCAL_NODES_MAX: usize = 64;

/// Returns the socket directory for this host's nodes: the value of [`SOCKET_DIR_VARIABLE`], else a directory in the user's
/// session, else `/run/hearth` for root. `None` if none applies.
pub fn default_socket_dir() -> Option<PathBuf> {
    if let Some(dir) = std::env::var_os(SOCKET_DIR_VARIABLE).filter(|dir| !dir.is_empty()) {
        if dir.eq_ignore_ascii_case("off") {
            return None;
        }
        // A node refuses such a value at its start, so no socket is there.
        return hearth_text::path::expand(dir.into()).ok();
    }
    if let Some(session) = std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        return Some(PathBuf::from(session).join("hearth"));
    }
    if rustix::process::geteuid().is_root() {
        return Some("/run/hearth".into());
    }
    None
}

/// Returns the socket path for the node whose block service has the address `data_address` (`host:port`).
pub fn socket_path(dir: &Path, data_address: &str) -> PathBuf {
    dir.join(format!("{data_address}.sock"))
}

/// Returns the control addresses of the running nodes that have a socket in `dir`.
pub fn local_control_addresses(dir: &Path) -> Vec<String> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let control_files =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == CONTROL_EXTENSION));
    control_files.filter_map(|path| read_if_locked(&path)).take(LOCAL_NODES_MAX).collect()
}

/// Returns the address in a file, unless the node that has written it was killed.
fn read_if_locked(path: &Path) -> Option<String> {
    let file = File::open(path).ok()?;
    if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return None;
    }
    io::read_to_string(file.take(NODE_TEXT_BYTES_MAX as u64)).ok()
}

/// A node's socket file and control address file. Dropping this removes both.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    _locked_control_file: File,
}

impl SocketFile {
    /// Creates the Unix socket in `dir` for the node whose block service has the address `data_address`, and listens on
    /// it. Clients find `control_address` through [`local_control_addresses`].
    ///
    /// The caller must listen at `data_address` already. No other running node can then own an existing socket file with that
    /// name, so the file is replaced.
    ///
    /// # Errors
    /// Any system error: the directory cannot be created or written, or the path is too long for a socket.
    pub fn bind(dir: &Path, data_address: &str, control_address: &str) -> io::Result<(Self, UnixListener)> {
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

        // The file is locked under another name, so that no client can hold a lock of it first.
        let unfinished_path = path.with_extension("new");
        let mut control_file = File::create(&unfinished_path)?;
        control_file.try_lock()?;
        control_file.write_all(control_address.as_bytes())?;
        fs::rename(unfinished_path, path.with_extension(CONTROL_EXTENSION))?;
        Ok((Self { path, _locked_control_file: control_file }, listener))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        for path in [&self.path, &self.path.with_extension(CONTROL_EXTENSION)] {
            if let Err(error) = fs::remove_file(path) {
                tracing::debug!(%error, path = %path.display(), "fabric: a socket file could not be removed");
            }
        }
    }
}
