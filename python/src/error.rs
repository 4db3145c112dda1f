//! Native client errors, and their conversion to the exceptions in `hearth.errors`.

use hearth_client::{DiscoveryError, GpuError, TlsError};
use hearth_proto::IdError;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

/// An error that the caller must fix. A failure of the store is a miss.
#[derive(Debug)]
pub(crate) enum ClientError {
    /// An invalid address, deadline or certificate.
    Config(String),
    /// Invalid keys or options.
    Request(String),
    /// Memory that cannot be used for blocks.
    Memory(String),
    /// Memory on an unsupported or missing device.
    Device(String),
    /// No access to the namespace.
    Access(String),
    /// The client is closed.
    Closed,
}

impl ClientError {
    /// Converts an exception that an object has raised while its memory was examined.
    pub(crate) fn unusable_memory(py: Python<'_>, error: &PyErr) -> Self {
        Self::Memory(error.value(py).to_string())
    }

    /// Adds the index of the block to an error about its memory.
    pub(crate) fn for_block(self, index: usize) -> Self {
        match self {
            Self::Memory(text) => Self::Memory(format!("block {index}: {text}")),
            Self::Device(text) => Self::Device(format!("block {index}: {text}")),
            other => other,
        }
    }
}

impl From<ClientError> for PyErr {
    fn from(problem: ClientError) -> Self {
        let (class, text) = match problem {
            ClientError::Config(text) => ("ConfigError", text),
            ClientError::Request(text) => ("RequestError", text),
            ClientError::Memory(text) => ("BufferError", text),
            ClientError::Device(text) => ("DeviceError", text),
            ClientError::Access(text) => ("AccessError", text),
            ClientError::Closed => ("ClosedError", "the client is closed; create a new one".to_owned()),
        };
        Python::attach(|py| match new_exception(py, class, &text) {
            Ok(exception) => Self::from_value(exception),
            Err(_) => PyRuntimeError::new_err(text),
        })
    }
}

/// Creates an exception of a class in `hearth.errors`.
fn new_exception<'py>(py: Python<'py>, class: &str, text: &str) -> PyResult<Bound<'py, PyAny>> {
    let class = py.import("hearth.errors")?.getattr(class)?;
    class.call1((text,))
}

impl From<DiscoveryError> for ClientError {
    fn from(error: DiscoveryError) -> Self {
        Self::Config(error.to_string())
    }
}

impl From<GpuError> for ClientError {
    fn from(error: GpuError) -> Self {
        match error {
            GpuError::TooSmall { .. } | GpuError::TooLong { .. } | GpuError::PieceCount { .. } => {
                Self::Memory(error.to_string())
            }
            _ => Self::Device(error.to_string()),
        }
    }
}

impl From<IdError> for ClientError {
    fn from(error: IdError) -> Self {
        Self::Request(error.to_string())
    }
}

impl From<TlsError> for ClientError {
    fn from(error: TlsError) -> Self {
        Self::Config(error.to_string())
    }
}
