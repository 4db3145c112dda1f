//! Applies settings changes while the gateway runs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hearth_daemon::settings::FIXED;
use hearth_proto::limits::FILE_CHECK_INTERVAL;
use tokio::sync::watch;

use super::config::Settings;
use crate::fleet::FleetSettings;
use crate::gateway::{Gateway, Policy};
use crate::tenants::KeyFile;

/// Interval at which the files are checked for changes. A change, such as a revoked key, applies after two checks, and
/// thus as soon as on a node.
const INTERVAL: Duration = FILE_CHECK_INTERVAL.checked_div(2).expect("the divisor is not zero");

/// Watches the settings file and the key files, and applies changes to the `gateway` and its `fleet`. Never returns.
///
/// Invalid settings are logged, and the previous settings stay in use. Client and `/metrics` keys are reloaded even then, so
/// that a key can always be revoked.
pub(super) async fn follow_files(
    started_with: Settings,
    gateway: Arc<Gateway>,
    fleet: watch::Sender<Arc<FleetSettings>>,
) {
    let mut previous_digest = digest_of_files(&started_with, None);
    // `None` while the files are invalid, so that they are tried again at each check.
    let mut applied_digest = Some(previous_digest);
    let mut logged_problem = String::new();
    let mut current = started_with.clone();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let reread = Settings::read(&current.sources);
        let digest = digest_of_files(&current, reread.as_ref().ok());
        // A change is applied only after two checks have seen the same content, so that a file that is still being
        // written is not read.
        let is_stable = digest == previous_digest;
        previous_digest = digest;
        if !is_stable || applied_digest == Some(digest) {
            continue;
        }

        let applied = match reread {
            Ok(new) => apply(new, started_with.listen, &gateway, &fleet),
            Err(error) => Err(error.into()),
        };
        match applied {
            Ok(new) => {
                report_changes_that_need_a_restart(&started_with, &new);
                if new.log_level != current.log_level {
                    new.log_level.apply();
                }
                current = new;
                applied_digest = Some(digest);
                logged_problem.clear();
                tracing::info!("the new settings are in use");
            }
            Err(error) => {
                applied_digest = None;
                // A mistake in other settings must not keep a revoked key valid.
                reload_keys(&gateway, &current);
                let problem = format!("{error:#}");
                if problem != logged_problem {
                    tracing::error!(
                        "the settings have changed, but are invalid. The old ones stay, except that a key is refused once its \
                         file no longer has it: {problem}"
                    );
                    logged_problem = problem;
                }
            }
        }
    }
}

/// Passes `new` settings to the gateway and its fleet, and returns them. If they are invalid, neither receives them.
fn apply(
    new: Settings,
    listen: SocketAddr,
    gateway: &Gateway,
    fleet: &watch::Sender<Arc<FleetSettings>>,
) -> anyhow::Result<Settings> {
    let fleet_settings = new.fleet()?;
    let policy = new.policy(listen, &gateway.policy())?;
    gateway.set_policy(policy);
    fleet.send_replace(Arc::new(fleet_settings));
    Ok(new)
}

/// Reloads the key files for the `current` tenants and for `/metrics`, and keeps all other settings.
fn reload_keys(gateway: &Gateway, current: &Settings) {
    let mut policy = Policy::clone(&gateway.policy());
    policy.tenants = policy.tenants.with_current_keys();
    if let Some(path) = &current.metrics_keys
        && let Ok(file) = KeyFile::read(path)
    {
        policy.metrics_keys = file.digests_despite_errors(|key| policy.metrics_keys.contains(key));
    }
    gateway.set_policy(policy);
}

fn report_changes_that_need_a_restart(started_with: &Settings, new: &Settings) {
    let keys = new.sources.changed_keys(&started_with.sources, FIXED);
    if !keys.is_empty() {
        tracing::warn!("changes to these settings need a restart: {}", keys.join(", "));
    }
    if new.listen_tls_dir.is_some() != started_with.listen_tls_dir.is_some() {
        tracing::warn!("turning TLS on or off with `listen_tls_dir` needs a restart");
    }
}

/// Returns a digest of the settings file and the key files that the `current` or the `new` settings name. Missing files count
/// as empty.
fn digest_of_files(current: &Settings, new: Option<&Settings>) -> blake3::Hash {
    let mut key_files: BTreeSet<_> = current.key_files().collect();
    if let Some(new) = new {
        key_files.extend(new.key_files());
    }

    let mut hasher = blake3::Hasher::new();
    for path in current.config.iter().chain(&key_files) {
        let content = std::fs::read(path).unwrap_or_default();
        hasher.update(blake3::hash(&content).as_bytes());
    }
    hasher.finalize()
}
