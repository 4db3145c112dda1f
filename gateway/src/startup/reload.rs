//! Applies changes of the settings while the gateway runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearth_server::config::sources::FIXED;
use tokio::sync::watch;

use super::config::Settings;
use crate::fleet::FleetSettings;
use crate::gateway::{Gateway, Policy};

/// Interval at which the files are checked for changes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reads the settings again whenever a file has changed. Invalid ones are reported, and the previous ones stay,
/// except for the keys of tenants.
pub(super) async fn follow_files(
    started_with: Settings,
    gateway: Arc<Gateway>,
    fleet: watch::Sender<Arc<FleetSettings>>,
) {
    let mut seen = digest_of([&started_with; 2]);
    let mut applied = Some(seen);
    let mut problem = String::new();
    let mut current = started_with.clone();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let read = current.read_again();
        let digest = digest_of([&current, read.as_ref().unwrap_or(&current)]);
        // A change is applied only after two checks have seen the same content, so that a file that is still being
        // written is not read.
        let is_complete = std::mem::replace(&mut seen, digest) == digest;
        if Some(digest) == applied || !is_complete {
            continue;
        }
        let result = read.map_err(anyhow::Error::from).and_then(|new| {
            let engines = new.fleet()?;
            gateway.set_policy(new.policy(started_with.listen, &gateway.policy())?);
            fleet.send_replace(Arc::new(engines));
            Ok(new)
        });
        match result {
            Ok(new) => {
                report_changes_that_need_a_restart(&started_with, &new);
                if new.log_level != current.log_level {
                    new.log_level.apply();
                }
                current = new;
                applied = Some(digest);
                problem.clear();
                tracing::info!("the new settings are in use");
            }
            Err(error) => {
                applied = None;
                // A mistake in other settings must not keep a revoked key valid.
                let old = gateway.policy();
                gateway
                    .set_policy(Policy { tenants: old.tenants.with_current_keys(), ..Policy::clone(&old) });
                let new_problem = format!("{error:#}");
                if problem != new_problem {
                    tracing::error!(
                        "the settings have changed, but are invalid, and the old ones stay: {new_problem}"
                    );
                    problem = new_problem;
                }
            }
        }
    }
}

fn report_changes_that_need_a_restart(started_with: &Settings, new: &Settings) {
    let keys = new.sources.changed_keys(&started_with.sources, FIXED);
    if !keys.is_empty() {
        tracing::warn!("changes of these settings need a restart: {}", keys.join(", "));
    }
    if new.listen_tls_dir.is_some() != started_with.listen_tls_dir.is_some() {
        tracing::warn!("turning TLS on or off with `listen_tls_dir` needs a restart");
    }
}

/// Returns a digest of the files with settings and keys. Missing files count as empty.
fn digest_of(settings: [&Settings; 2]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    let key_files: BTreeSet<_> = settings.into_iter().flat_map(Settings::key_files).collect();
    for path in settings[0].config.clone().into_iter().chain(key_files) {
        let content = std::fs::read(path).unwrap_or_default();
        hasher.update(blake3::hash(&content).as_bytes());
    }
    hasher.finalize()
}
