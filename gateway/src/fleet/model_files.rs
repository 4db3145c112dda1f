//! The tokenizers and templates of models, which are read again when their files change.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::anyhow;
use parking_lot::Mutex;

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
    /// Returns the files that may belong to the model `name`, with the most probable ones last. `root` is the folder or the
    /// name on a model hub that its engine reports, and `folder` is the operator's setting.
    ///
    /// # Errors
    /// No folder has valid files.
    pub(super) async fn find(
        &self,
        name: &str,
        root: &str,
        folder: Option<&Path>,
    ) -> anyhow::Result<Vec<Arc<Model>>> {
        // The name comes from an engine, and must not lead out of the folder.
        let named =
            folder.filter(|_| !name.starts_with('/') && !name.contains("..")).map(|folder| folder.join(name));
        let folders = [folder.map(Path::to_owned), find_folder(root), named.filter(|folder| folder.is_dir())];
        let (mut found, mut problem) = (Vec::new(), anyhow!("they are not on this machine"));
        for folder in folders.into_iter().flatten() {
            match self.read(folder).await {
                Ok(model) => found.push(model),
                Err(error) => problem = error,
            }
        }
        if found.is_empty() { Err(problem) } else { Ok(found) }
    }

    async fn read(&self, folder: PathBuf) -> anyhow::Result<Arc<Model>> {
        let modified =
            |file: &str| folder.join(file).metadata().and_then(|metadata| metadata.modified()).ok();
        let version = (folder.clone(), FILES.map(modified));
        if let Some(model) = self.read.lock().get(&version) {
            return Ok(Arc::clone(model));
        }
        let model = Arc::new(tokio::task::spawn_blocking(move || Model::load(&folder)).await??);
        let mut models = self.read.lock();
        models.retain(|_, model| Arc::strong_count(model) > 1);
        // The model may have been loaded for another engine meanwhile. The first copy stays.
        Ok(Arc::clone(models.entry(version).or_insert(model)))
    }
}
