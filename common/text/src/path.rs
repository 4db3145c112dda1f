//! Paths that no shell has expanded: those in settings files, in variables, and in flags such as `--flag=~/path`.
//!
//! A path that exists as written is never changed. Any file can therefore be named, and a node that has its data in a
//! directory called `~` keeps that data.

use std::env;
use std::path::{Path, PathBuf};

/// Removes surrounding white space, and expands a leading `~`, `$VARIABLE` and `${VARIABLE}`.
///
/// # Errors
/// A variable is unset or empty, or as [`expand_home`].
pub fn expand(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = expandable_text(&path) else { return Ok(path) };
    // With an empty variable, `$DISK/blocks` would be on the root file system.
    let value = |name: &str| env::var(name).ok().filter(|value| !value.is_empty()).map(Some).ok_or(());
    let expanded = shellexpand::env_with_context(text.trim(), value).map_err(|error| {
        format!("the variable {} is not set, or is empty; for a dollar sign, write $$", error.var_name)
    })?;
    expand_home(expanded.as_ref().into())
}

/// Expands only a leading `~`. This suits the names of data files, which scripts may derive from any text.
///
/// # Errors
/// The path starts with `~USER`, or the home directory is unknown.
pub fn expand_home(path: PathBuf) -> Result<PathBuf, String> {
    let Some(text) = expandable_text(&path) else { return Ok(path) };
    let home = || env::home_dir()?.into_os_string().into_string().ok();
    let expanded = shellexpand::tilde_with_context(text, home);
    if expanded.starts_with('~') {
        return Err(format!(
            "the home directory in {text:?} is unknown; write the full path, or start it with ./"
        ));
    }
    Ok(expanded.as_ref().into())
}

fn expandable_text(path: &Path) -> Option<&str> {
    if path.exists() { None } else { path.to_str() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_home_directory_and_variables_are_expanded() {
        let home = env::home_dir().expect("tests have a home directory");
        assert_eq!(expand("~".into()), Ok(home.clone()));
        assert_eq!(expand(" ~/new data\r".into()), Ok(home.join("new data")));
        assert_eq!(expand("/x/${CARGO_PKG_NAME}/$$y".into()), Ok("/x/hearth-text/$y".into()));
        assert_eq!(expand_home("~/$price".into()), Ok(home.join("$price")));

        assert!(
            expand("$HEARTH_UNSET/x".into()).expect_err("no variable").contains("HEARTH_UNSET is not set")
        );
        assert!(expand("~alice/x".into()).expect_err("another user").contains("write the full path"));
    }

    #[test]
    fn an_existing_path_is_not_changed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("$HOME ");
        std::fs::create_dir(&path).expect("the directory is writable");
        assert_eq!(expand(path.clone()), Ok(path));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_expanded_path_is_accepted_unchanged(text in "(~|\\.)?(/[a-zé~:][a-z0-9 ._-]{0,8}[a-z]){1,4}") {
            let expanded = expand(text.into()).expect("a valid path");
            prop_assert_eq!(expand(expanded.clone()), Ok(expanded));
        }
    }
}
