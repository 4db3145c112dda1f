//! Model tokenizers and templates, which are reloaded when their files change.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::anyhow;
use parking_lot::Mutex;

use crate::model::{Model, find_folder};

/// Files that determine prompts.
const FILES: [&str; 3] = ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];

/// A directory, and its files' modification times.
#[derive(PartialEq, Eq, Hash)]
struct ModelDirVersion {
    folder: PathBuf,
    /// The time for each of the [`FILES`]; `None` if it is missing.
    modified_at: [Option<SystemTime>; FILES.len()],
}

/// The models in memory.
#[derive(Default)]
pub(super) struct ModelFiles {
    loaded: Mutex<HashMap<ModelDirVersion, Arc<Model>>>,
}

impl ModelFiles {
    /// Loads the tokenizers and chat templates that may belong to the model `name`, and returns them with the most
    /// probable one last.
    ///
    /// Three places are tried in this order: the operator's `folder`, the place `root` that the engine reports (a directory,
    /// or a name on a model hub), and the subdirectory `name` of `folder`.
    ///
    /// # Errors
    /// No directory has valid files.
    pub(super) async fn find(
        &self,
        name: &str,
        root: &str,
        folder: Option<&Path>,
    ) -> anyhow::Result<Vec<Arc<Model>>> {
        let subfolder = folder.and_then(|folder| find_subfolder(folder, name));
        let folders = [folder.map(Path::to_owned), find_folder(root), subfolder];

        let mut models = Vec::new();
        let mut last_error = anyhow!("they are not on this machine");
        for folder in folders.into_iter().flatten() {
            match self.read(folder).await {
                Ok(model) => models.push(model),
                Err(error) => last_error = error,
            }
        }
        if models.is_empty() { Err(last_error) } else { Ok(models) }
    }

    /// Returns the tokenizer and the chat template in a directory. They are read from disk only if they are not in memory, or
    /// if a file's modification time has changed.
    async fn read(&self, folder: PathBuf) -> anyhow::Result<Arc<Model>> {
        let modified_at = FILES.map(|file| modification_time(&folder.join(file)));
        let version = ModelDirVersion { folder: folder.clone(), modified_at };
        if let Some(model) = self.loaded.lock().get(&version) {
            return Ok(Arc::clone(model));
        }

        let model = tokio::task::spawn_blocking(move || Model::load(&folder)).await??;
        let mut loaded = self.loaded.lock();
        // A model to which only this table refers is no longer in use.
        loaded.retain(|_, model| Arc::strong_count(model) > 1);
        // The model may have been loaded for another engine meanwhile. The first copy stays.
        Ok(Arc::clone(loaded.entry(version).or_insert(Arc::new(model))))
    }
}

/// Returns the subfolder with the `name` of a model, if it exists.
fn find_subfolder(folder: &Path, name: &str) -> Option<PathBuf> {
    // The name comes from an engine, and must not escape the directory.
    if name.starts_with('/') || name.contains("..") {
        return None;
    }
    let subfolder = folder.join(name);
    if subfolder.is_dir() { Some(subfolder) } else { None }
}

fn modification_time(file: &Path) -> Option<SystemTime> {
    let metadata = file.metadata().ok()?;
    metadata.modified().ok()
}
