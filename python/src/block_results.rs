//! A job's per-block results.

use pyo3::exceptions::PyIndexError;
use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyList};

use crate::jobs::BlockOutcome;

/// A job's per-block results in key order, as a sequence of `bool`.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct BlockResults {
    blocks: Vec<BlockOutcome>,
}

impl BlockResults {
    pub(crate) fn new(blocks: Vec<BlockOutcome>) -> Self {
        Self { blocks }
    }
}

#[pymethods]
impl BlockResults {
    /// Number of consecutive successful blocks, starting with the first one.
    #[getter]
    fn prefix(&self) -> usize {
        self.blocks.iter().take_while(|outcome| outcome.is_ok()).count()
    }

    /// Each block's status as a string. After success it is the block's tier, `stored`, `existed`, `removed`, `demoted`,
    /// `retained`, `pinned` or `claimed`; after a failure it is the reason, such as `not_stored`, `unknown`, `deadline`,
    /// `unreachable`, `overloaded`, `full`, `corrupt`, `refused`, `claimed_by_other` or `wrong_size`.
    #[getter]
    fn statuses(&self) -> Vec<&'static str> {
        let statuses = self.blocks.iter().map(|outcome| match *outcome {
            Ok(status) | Err(status) => status,
        });
        statuses.collect()
    }

    fn __len__(&self) -> usize {
        self.blocks.len()
    }

    fn __getitem__(&self, index: isize) -> PyResult<bool> {
        // A negative index counts from the end, as in a list.
        let origin = if index < 0 { self.blocks.len() } else { 0 };
        if let Some(position) = origin.checked_add_signed(index)
            && let Some(outcome) = self.blocks.get(position)
        {
            return Ok(outcome.is_ok());
        }
        Err(PyIndexError::new_err("block index out of range"))
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        PyList::new(py, self.blocks.iter().map(Result::is_ok))?.try_iter()
    }

    fn __repr__(&self) -> String {
        let succeeded = self.blocks.iter().filter(|outcome| outcome.is_ok()).count();
        format!("<hearth.BlockResults: {succeeded} of {} blocks>", self.blocks.len())
    }
}
