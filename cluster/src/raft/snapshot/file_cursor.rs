//! A shared-file reader with its own offset, so that concurrent readers do not interfere.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Reads a file from its start.
#[derive(Debug)]
pub(super) struct FileCursor {
    file: Arc<File>,
    offset: u64,
}

impl FileCursor {
    pub(super) fn new(file: Arc<File>) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for FileCursor {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(bytes, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}
