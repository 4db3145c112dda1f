//! The location of the fake drivers that Cargo has built for a test.

use std::env;
use std::path::PathBuf;

/// Returns the path of the shared library `file_name`, whose crate is a dependency of the running test.
///
/// # Panics
/// If the library is neither beside the test nor on the search path that Cargo sets for it.
pub fn library_path(file_name: &str) -> PathBuf {
    let beside_test = env::current_exe().expect("a program has a file").with_file_name(file_name);
    if beside_test.exists() {
        return beside_test;
    }
    // With Cargo's newer build directory layout, each crate has its own directory.
    let search_path = env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let found =
        env::split_paths(&search_path).map(|folder| folder.join(file_name)).find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{file_name} was not found; run this test with `cargo test`"))
}
