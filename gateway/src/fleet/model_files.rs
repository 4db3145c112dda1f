//! The tokenizers and templates of models, which are read again when their files change.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use anyhow::Context;

use crate::model::{Model, find_folder};

/// Files that determine prompts.
const FILES: [&str; 3] = ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];

/// A folder, and when its files were changed.
type Version = (PathBuf, [Option<SystemTime>; FILES.len()]);

/// The models in memory.
#[derive(Default)]
pub(super) struct ModelFiles {
    read: Mutex<HashMap<Version, Arc<Model>>>,
}

impl ModelFiles {
    /// Returns a model by the name or path that an engine reports, or from `folder`.
    ///
    /// # Errors
    /// The files are missing or invalid.
    pub(super) async fn read(&self, root: &str, folder: Option<&Path>) -> anyhow::Result<Arc<Model>> {
        let folder = folder.map(Path::to_owned).or_else(|| find_folder(root)).with_context(|| {
            format!("the files of the model {root} are not on this machine; set --model-folder")
        })?;
        let modified =
            |file: &str| folder.join(file).metadata().and_then(|metadata| metadata.modified()).ok();
        let version = (folder.clone(), FILES.map(modified));
        if let Some(model) = self.models().get(&version) {
            return Ok(Arc::clone(model));
        }
        let model = Arc::new(tokio::task::spawn_blocking(move || Model::load(&folder)).await??);
        let mut models = self.models();
        models.retain(|_, model| Arc::strong_count(model) > 1);
        // The model may have been loaded for another engine meanwhile. The first copy stays.
        Ok(Arc::clone(models.entry(version).or_insert(model)))
    }

    fn models(&self) -> std::sync::MutexGuard<'_, HashMap<Version, Arc<Model>>> {
        self.read.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
