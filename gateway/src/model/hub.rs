//! Where a model's files are on this machine.

use std::path::PathBuf;

use hearth_text::path;

/// The variables that locate the Hugging Face cache, in precedence order, each with the cache's path below it.
///
/// *Source*: `constants.py` in `huggingface_hub`. The crate `hf-hub` reads only `HF_HOME` before its version 1, which also
/// requires a client for downloads.
const CACHE_VARIABLES: [(&str, &str); 4] = [
    ("HF_HUB_CACHE", ""),
    ("HUGGINGFACE_HUB_CACHE", ""),
    ("HF_HOME", "hub"),
    ("XDG_CACHE_HOME", "huggingface/hub"),
];
const DEFAULT_CACHE: &str = "~/.cache/huggingface/hub";

/// Finds a model's files by the name or path that an engine reports: a directory, or a model in the Hugging Face cache.
pub fn find_folder(root: &str) -> Option<PathBuf> {
    let folder = PathBuf::from(root);
    if folder.is_dir() {
        return Some(folder);
    }
    find_in_cache(cache_folder(|name| std::env::var_os(name).map(PathBuf::from))?, root)
}

fn find_in_cache(cache: PathBuf, name: &str) -> Option<PathBuf> {
    let repository = cache.join(hf_hub::Repo::model(name.to_owned()).folder_name());
    // The crate would keep the line break of a reference that a script has written.
    let commit = hearth_text::file::read(&repository.join("refs/main")).ok()?;
    let snapshot = repository.join("snapshots").join(commit.trim());
    snapshot.is_dir().then_some(snapshot)
}

/// Returns the Hugging Face cache directory. `variable` returns an environment variable's value.
fn cache_folder(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    for (name, below) in CACHE_VARIABLES {
        if let Some(value) = variable(name).filter(|value| !value.as_os_str().is_empty()) {
            return Some(path::expand(value).ok()?.join(below));
        }
    }
    path::expand(DEFAULT_CACHE.into()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_found_in_the_snapshot_of_its_main_branch() {
        let cache = tempfile::tempdir().expect("a temporary directory");
        let repository = cache.path().join("models--Qwen--Qwen3-8B");
        for (folder, file) in [("refs", "main"), ("snapshots/abc", "tokenizer.json")] {
            std::fs::create_dir_all(repository.join(folder)).expect("the cache is writable");
            std::fs::write(repository.join(folder).join(file), "abc\n").expect("the cache is writable");
        }
        assert_eq!(
            find_in_cache(cache.path().into(), "Qwen/Qwen3-8B"),
            Some(repository.join("snapshots/abc"))
        );
        assert_eq!(find_in_cache(cache.path().into(), "Qwen/Qwen3-4B"), None);
    }

    #[test]
    fn the_cache_is_where_the_python_library_has_it() {
        let home = std::env::home_dir().expect("tests have a home directory");
        let variables = [
            ("HF_HUB_CACHE", "~/a", home.join("a")),
            ("HUGGINGFACE_HUB_CACHE", "/b", "/b".into()),
            ("HF_HOME", "$HOME/c", home.join("c/hub")),
            ("XDG_CACHE_HOME", "/d", "/d/huggingface/hub".into()),
            ("HF_HOME", "", home.join(".cache/huggingface/hub")),
        ];
        for (index, (_, _, expected)) in variables.iter().enumerate() {
            let value = |name: &str| Some(variables[index..].iter().find(|each| each.0 == name)?.1.into());
            assert_eq!(cache_folder(value).as_ref(), Some(expected));
        }
    }
}
