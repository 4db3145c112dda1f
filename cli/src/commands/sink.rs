//! Output for the bytes that a get returns. A file is written completely or not at all.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::NamedTempFile;

/// Destination of the bytes.
pub(super) enum Sink {
    /// A temporary file next to the destination, which is renamed at the end.
    TempFile {
        /// The temporary file; removed when dropped.
        file: NamedTempFile,
        /// The destination.
        path: PathBuf,
    },
    /// A pipe, a terminal or a device, where written bytes cannot be taken back.
    Stream {
        /// The open stream.
        stream: Box<dyn Write>,
        /// Name for messages.
        name: String,
    },
}

impl Sink {
    /// Opens the destination; `-` is standard output.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stream { stream: Box::new(std::io::stdout()), name: "standard output".into() });
        }
        Self::open_path(path).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Opens a pipe or a device directly. For a regular or a new file, creates the temporary file.
    fn open_path(path: &Path) -> std::io::Result<Self> {
        // Resolves symbolic links, so that the rename replaces the target and not the link.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let is_stream = fs::metadata(&target).is_ok_and(|metadata| !metadata.is_file());
        if is_stream {
            let file = File::options().write(true).open(&target)?;
            return Ok(Self::Stream { stream: Box::new(file), name: path.display().to_string() });
        }

        let folder = match target.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        // The mode of any new file. By default, only the owner could read a temporary file.
        let permissions = fs::Permissions::from_mode(0o666);
        let file = tempfile::Builder::new()
            .prefix(".hearth-get-")
            .suffix(".part")
            .permissions(permissions)
            .tempfile_in(folder)?;
        Ok(Self::TempFile { file, path: target })
    }

    /// Writes the next bytes.
    pub(super) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let written = match self {
            Self::TempFile { file, .. } => file.write_all(bytes),
            Self::Stream { stream, .. } => stream.write_all(bytes),
        };
        written.context("cannot write the bytes")
    }

    /// Completes the output after all bytes were written: renames the temporary file to the destination, or flushes the
    /// stream.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        match self {
            Self::TempFile { file, path } => {
                file.persist(&path).with_context(|| format!("cannot write {}", path.display()))?;
            }
            Self::Stream { mut stream, .. } => stream.flush().context("cannot write the bytes")?,
        }
        Ok(())
    }

    /// Aborts the output because blocks are missing, and deletes the temporary file. Returns a message that describes the
    /// destination's state.
    pub(super) fn abandon(self) -> String {
        match self {
            Self::TempFile { path, .. } if path.exists() => format!("{} was left unchanged", path.display()),
            Self::TempFile { path, .. } => format!("{} was not written", path.display()),
            Self::Stream { name, .. } => {
                format!("{name} received only the blocks before the first missing one")
            }
        }
    }
}
