//! The `hearth-text` parsers, for engine settings. On invalid input, each raises a `ValueError` that shows a valid form.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Parses a size such as `4GiB`, and returns bytes.
#[pyfunction]
pub(crate) fn parse_size(text: &str) -> PyResult<u64> {
    hearth_text::size::parse(text).map_err(PyValueError::new_err)
}

/// Parses a duration such as `2s`, and returns milliseconds.
#[pyfunction]
pub(crate) fn parse_ms(text: &str) -> PyResult<u64> {
    hearth_text::duration::parse_ms(text).map_err(PyValueError::new_err)
}

/// Returns the items of a comma-separated list.
#[pyfunction]
pub(crate) fn split_list(text: &str) -> Vec<&str> {
    hearth_text::list::split(text).collect()
}
