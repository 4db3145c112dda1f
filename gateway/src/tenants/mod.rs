//! Tenants: which tenant owns a request's API key, and what that tenant may use.

mod allowance;
mod budget;
mod key_file;
mod media_names;
mod memory;
mod request_body;
mod unfinished_usage;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use hearth_client::{SaltSecret, combine_salts};
use hearth_router::queue::TenantShare;
use hearth_text::{list, path};
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::memory::{GatewayMemory, MemoryReservation, PreparationPermit};
use crate::protocols::{ApiError, ErrorKind};
use allowance::Allowance;
pub use budget::{RetainedPrefix, Retention, RetentionBudgets};
pub use key_file::KeyFile;
pub use media_names::MediaScope;
pub use memory::{ServedPrompt, TenantMemory};
pub use request_body::RequestBody;
pub(crate) use request_body::{ParsedBody, RequestMemory};
pub use unfinished_usage::UnfinishedUsage;

/// Tenant name for `--api-keys`, and for all clients if no key is required.
const DEFAULT: &str = "default";
/// Weight of a tenant whose settings have none.
const DEFAULT_WEIGHT: f64 = 1.0;
/// Memory of a background task without its text and tokens.
const TASK_BYTES: usize = 4 << 10;

/// A tenant's settings, in a `[tenants.NAME]` table.
#[derive(Debug, Default, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantSettings {
    /// File with the API keys of the tenant's clients, one per line.
    #[serde(deserialize_with = "deserialize_path")]
    pub keys: PathBuf,
    /// Separates the tenant's blocks from those of other tenants. The default is derived from a secret. Tenants with
    /// an empty salt share blocks.
    pub cache_salt: Option<String>,
    /// Names of the engines that serve the tenant, such as those with a separate namespace in the store. The default is all.
    #[serde(default, deserialize_with = "deserialize_list")]
    pub engines: Vec<String>,
    /// Limit of requests per minute. Each choice counts as a request.
    pub requests_per_minute: Option<u32>,
    /// Maximum prompt and output tokens per minute. Cached tokens do not count.
    pub tokens_per_minute: Option<u32>,
    /// Limit of requests at a time in each queue. Each choice counts as a request. Further requests wait.
    pub concurrent_requests: Option<usize>,
    /// Maximum request priority. Higher-priority requests overtake other tenants' requests in engines.
    pub priority_max: Option<i64>,
    /// Maximum tokens whose blocks are evicted later than others. The default is the tenant's share of `retained_percent`.
    pub retained_tokens: Option<usize>,
    /// The tenant's relative share of the engines while requests wait, the gateway's memory and the retention budget. The
    /// default is 1.
    pub weight: Option<f64>,
}

fn deserialize_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    // The message omits the value, which may be a key.
    path::expand(PathBuf::deserialize(deserializer)?)
        .map_err(|_| D::Error::custom("the path has an unknown variable or home directory"))
}

/// Reads an array of names, or a comma-separated list.
fn deserialize_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of names")]
    enum Names {
        Array(Vec<String>),
        Text(String),
    }
    match Names::deserialize(deserializer)? {
        Names::Array(names) => Ok(names),
        Names::Text(text) => list::non_empty(str::parse::<String>)(&text).map_err(D::Error::custom),
    }
}

/// All tenants.
#[derive(Default, Clone)]
pub struct Tenants {
    /// The tenants that have a file of keys, even if that file is empty.
    named: Vec<Arc<Tenant>>,
    by_key: HashMap<blake3::Hash, Arc<Tenant>>,
    /// The tenant of clients without a key; `None` if each needs one.
    anonymous: Option<Arc<Tenant>>,
    memory: Arc<GatewayMemory>,
}

/// A group of clients with common keys, limits and sessions.
#[derive(Default)]
pub struct Tenant {
    /// The name in the settings, metrics and logs.
    pub name: String,
    /// The tenant's table in the file with the settings.
    pub settings: TenantSettings,
    /// The tenant's weight as a fraction of the total tenant weight.
    pub weight_share: f64,
    /// The budgets and caches that the tenant shares with all others.
    pub gateway_memory: Arc<GatewayMemory>,
    usage: Arc<TenantUsage>,
}

/// What a tenant has used. It is kept when the settings change.
#[derive(Default)]
struct TenantUsage {
    requests: Allowance,
    tokens: Allowance,
    memory: TenantMemory,
}

/// Creates the tenants for one settings version.
struct TenantBuilder<'a> {
    /// What the tenants of the previous settings have used, by their names.
    previous_usage: HashMap<&'a str, &'a Arc<TenantUsage>>,
    memory: &'a Arc<GatewayMemory>,
    /// Number of tenants that divide the gateway's memory.
    tenant_count: usize,
    total_weight: f64,
}

impl TenantBuilder<'_> {
    /// Creates the tenant `name`. If the previous settings had a tenant with this name, the new tenant takes over its
    /// sessions and its rate limit state.
    fn build(&self, name: &str, settings: TenantSettings) -> Arc<Tenant> {
        let usage = match self.previous_usage.get(name) {
            Some(usage) => Arc::clone(usage),
            None => Arc::new(TenantUsage {
                requests: Allowance::default(),
                tokens: Allowance::default(),
                memory: TenantMemory::new(self.memory, self.tenant_count),
            }),
        };
        let weight_share = settings.weight_or_default() / self.total_weight;
        let gateway_memory = Arc::clone(self.memory);
        Arc::new(Tenant { name: name.to_owned(), settings, weight_share, gateway_memory, usage })
    }
}

impl TenantSettings {
    /// Returns the settings of the tenant [`DEFAULT`], which has no limits and no salt.
    fn of_default_tenant(keys: PathBuf) -> Self {
        Self { keys, cache_salt: Some(String::new()), ..Self::default() }
    }

    fn weight_or_default(&self) -> f64 {
        self.weight.unwrap_or(DEFAULT_WEIGHT)
    }

    /// Checks the settings of the tenant `name`, and that name.
    fn check(&self, name: &str) -> anyhow::Result<()> {
        let weight = self.weight_or_default();
        ensure!(weight > 0.0 && weight.is_finite(), "the weight of the tenant {name} must be above 0");
        // In a salt or a session name, a slash separates the tenant's part from the client's part.
        let salt = self.cache_salt.as_deref().unwrap_or_default();
        ensure!(
            !name.contains('/') && !salt.contains('/'),
            "the name and the salt of the tenant {name} must not contain a slash"
        );
        Ok(())
    }
}

impl Tenants {
    /// Returns an empty tenant set. The tenants that are later [read](Self::read) from it share `memory`.
    pub fn new(memory: Arc<GatewayMemory>) -> Self {
        Self { named: Vec::new(), by_key: HashMap::new(), anonymous: None, memory }
    }

    /// Builds the tenants from their `settings`, and reads their API key files. `default_keys` is the `--api-keys` file,
    /// whose keys belong to the tenant `default`. Without any file, no key is required. Tenants that exist in `previous` keep
    /// their sessions and their rate limit state.
    ///
    /// # Errors
    /// A file cannot be read, has a malformed line, or has another tenant's key.
    pub fn read(
        settings: &BTreeMap<String, TenantSettings>,
        default_keys: Option<&Path>,
        previous: &Self,
    ) -> anyhow::Result<Self> {
        let mut builder = TenantBuilder {
            previous_usage: previous.all().map(|tenant| (tenant.name.as_str(), &tenant.usage)).collect(),
            memory: &previous.memory,
            tenant_count: settings.len(),
            total_weight: settings.values().map(TenantSettings::weight_or_default).sum(),
        };
        let has_default_tenant = default_keys.is_some() || settings.is_empty();
        if has_default_tenant {
            builder.tenant_count += 1;
            builder.total_weight += DEFAULT_WEIGHT;
        }

        let mut tenants = Self::new(Arc::clone(&previous.memory));
        if let Some(keys) = default_keys {
            let default_settings = TenantSettings::of_default_tenant(keys.to_owned());
            tenants.add_with_keys(builder.build(DEFAULT, default_settings))?;
        }
        for (name, tenant_settings) in settings {
            tenant_settings.check(name)?;
            tenants.add_with_keys(builder.build(name, tenant_settings.clone()))?;
        }
        if !tenants.have_keys() {
            let default_settings = TenantSettings::of_default_tenant(PathBuf::new());
            tenants.anonymous = Some(builder.build(DEFAULT, default_settings));
        }
        Ok(tenants)
    }

    /// Adds a tenant, and reads its API key file. Fails if the file is invalid, or if another tenant has one of the keys.
    fn add_with_keys(&mut self, tenant: Arc<Tenant>) -> anyhow::Result<()> {
        let name = tenant.name.as_str();
        let advice = || match name {
            DEFAULT => "`api_keys` must be a file with one key per line".to_owned(),
            _ => format!("`keys` of the tenant {name} must be a file with one key per line"),
        };
        let file = KeyFile::read(&tenant.settings.keys).with_context(advice)?;
        let keys = file.digests().with_context(advice)?;
        if keys.is_empty() {
            tracing::warn!(tenant = name, "a tenant's key file has no keys, so its clients are refused");
        }

        for key in keys {
            if let Some(earlier_owner) = self.by_key.insert(key, Arc::clone(&tenant)) {
                ensure!(
                    earlier_owner.name == name,
                    "the tenant {name} has a key that another tenant has too"
                );
            }
        }
        self.named.push(tenant);
        Ok(())
    }

    /// Returns the same tenants with the keys that their files have now. A tenant whose file cannot be read keeps its keys,
    /// and no tenant takes over another's key.
    #[must_use]
    pub fn with_current_keys(&self) -> Self {
        let mut by_key = self.by_key.clone();
        for tenant in &self.named {
            let Ok(file) = KeyFile::read(&tenant.settings.keys) else { continue };
            let is_own =
                |key: &blake3::Hash| self.by_key.get(key).is_some_and(|owner| Arc::ptr_eq(owner, tenant));
            let keys = file.digests_despite_errors(is_own);
            by_key.retain(|_, owner| !Arc::ptr_eq(owner, tenant));
            for key in keys {
                by_key.entry(key).or_insert_with(|| Arc::clone(tenant));
            }
        }
        Self { by_key, ..self.clone() }
    }

    /// Returns the budgets and caches that the tenants share.
    pub fn memory(&self) -> &GatewayMemory {
        &self.memory
    }

    /// Removes the revoked prompts and responses from all caches, and returns the number of entries removed. Blocks the
    /// thread.
    pub fn erase_revoked(&self) -> usize {
        let mut erased_count = self.memory.segments.erase_revoked();
        for tenant in self.all() {
            erased_count += tenant.memory().erase_revoked();
        }
        erased_count
    }

    /// Whether clients need a key.
    pub fn have_keys(&self) -> bool {
        !self.named.is_empty()
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.named.iter().chain(&self.anonymous)
    }

    /// Returns the tenant that owns an API key. If the gateway requires no keys, every key yields the default tenant.
    ///
    /// # Errors
    /// [`ErrorKind::Unauthorized`]
    pub fn find(&self, key: &str) -> Result<Arc<Tenant>, ApiError> {
        if let Some(tenant) = self.by_key.get(&blake3::hash(key.as_bytes())) {
            return Ok(Arc::clone(tenant));
        }
        if let Some(tenant) = &self.anonymous {
            return Ok(Arc::clone(tenant));
        }
        let message = "the API key is missing or unknown; send it as `Authorization: Bearer KEY`".into();
        Err(ApiError { message, kind: ErrorKind::Unauthorized })
    }
}

impl Tenant {
    /// Returns the salt for a request's blocks, which combines the tenant's salt with the client's `requested` salt. Returns
    /// `None` if both are empty.
    pub fn cache_salt(&self, secret: &SaltSecret, requested: Option<&str>) -> Option<String> {
        let tenant_salt = self.settings.cache_salt.clone().unwrap_or_else(|| secret.tenant_salt(&self.name));
        let salt = combine_salts(&tenant_salt, requested.unwrap_or_default());
        (!salt.is_empty()).then_some(salt)
    }

    /// Returns the tenant's sessions and its other tables.
    pub fn memory(&self) -> &TenantMemory {
        &self.usage.memory
    }

    /// Returns an empty reservation in the request memory pool.
    pub fn open_reservation(&self) -> MemoryReservation {
        self.gateway_memory.requests.open(&self.name, self.weight_share)
    }

    /// Reserves memory for optional work, such as a hint; `None` if the memory is needed for requests.
    pub fn reserve_spare(&self, size_bytes: usize) -> Option<MemoryReservation> {
        let mut reservation = self.open_reservation();
        let is_reserved = reservation.resize_if_spare(TASK_BYTES + size_bytes);
        is_reserved.then_some(reservation)
    }

    /// Queues a job that needs `size_bytes` of memory to parse, render or tokenize a prompt.
    pub fn queue_preparation(&self, size_bytes: usize) -> PreparationPermit {
        self.gateway_memory.preparation.enter(&self.name, self.settings.weight_or_default(), size_bytes)
    }

    /// Returns the tenant's share of a model's engines.
    pub fn share(&self) -> TenantShare {
        TenantShare {
            weight: self.settings.weight_or_default(),
            running_max: self.settings.concurrent_requests.unwrap_or(usize::MAX).max(1),
        }
    }

    /// Counts a request, unless the tenant has reached its per-minute request or token limit.
    ///
    /// # Errors
    /// [`ErrorKind::RateLimited`]
    pub fn admit(&self) -> Result<(), ApiError> {
        // Taking zero tokens only checks the balance.
        self.take_tokens(0)?;
        self.take("requests", &self.usage.requests, 1, self.settings.requests_per_minute)
    }

    /// Counts each choice after the first in an [admitted](Self::admit) request as an additional request. These choices may
    /// generate up to `further_tokens`.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidRequest`]: the request alone exceeds a tenant limit.
    pub fn admit_choices(&self, choices: usize, further_tokens: usize) -> Result<(), ApiError> {
        if choices == 1 {
            return Ok(());
        }
        let TenantSettings { requests_per_minute, tokens_per_minute, concurrent_requests, .. } =
            self.settings;
        let shorter_choices = ", or for shorter ones with `max_tokens`";
        for (amount, limit, unit, other_fix) in [
            (choices, concurrent_requests, "concurrent requests", ""),
            (choices, requests_per_minute.map(|limit| limit as usize), "requests per minute", ""),
            (
                further_tokens,
                tokens_per_minute.map(|limit| limit as usize),
                "tokens per minute",
                shorter_choices,
            ),
        ] {
            if let Some(limit) = limit
                && amount > limit
            {
                return Err(ApiError::invalid(format!(
                    "the {choices} choices of the request can exceed the limit of {limit} {unit}; ask for fewer \
                     choices{other_fix}"
                )));
            }
        }
        // A second check of the balance would refuse every retry, because the admission has just used what had grown.
        self.usage.requests.settle(0, choices - 1);
        Ok(())
    }

    /// Charges the `tokens` that an engine is about to compute, unless the tenant has reached its limit per minute.
    ///
    /// # Errors
    /// [`ErrorKind::RateLimited`]
    pub fn take_tokens(&self, tokens: usize) -> Result<(), ApiError> {
        self.take("tokens", &self.usage.tokens, tokens, self.settings.tokens_per_minute)
    }

    /// Subtracts an `amount` from an allowance, if the tenant has a `limit` for it. `unit` names the amount in messages.
    fn take(
        &self,
        unit: &str,
        allowance: &Allowance,
        amount: usize,
        limit: Option<u32>,
    ) -> Result<(), ApiError> {
        let Some(limit) = limit else { return Ok(()) };
        if let Err(wait) = allowance.take(amount, limit) {
            tracing::info!(tenant = self.name, limit, "the limit of {unit} per minute is reached");
            let wait_s = wait.as_secs_f64().ceil() as u64;
            let message =
                format!("the limit of {limit} {unit} per minute is reached; retry after {wait_s} s");
            return Err(ApiError { message, kind: ErrorKind::RateLimited { wait_s } });
        }
        Ok(())
    }

    /// Replaces an `estimate` from [`take_tokens`](Self::take_tokens) with the tokens that engines have `computed`. The call
    /// never fails; a tenant that exceeds its limit has its next requests refused.
    pub fn settle_tokens(&self, estimate: usize, computed: usize) {
        self.usage.tokens.settle(estimate, computed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(settings: &str, previous: &Tenants) -> anyhow::Result<Tenants> {
        Tenants::read(&toml::from_str(settings)?, None, previous)
    }

    #[test]
    fn keys_belong_to_one_tenant_whose_usage_survives_new_settings() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = |name: &str, keys: &str| {
            std::fs::write(folder.path().join(name), keys).expect("the folder is writable");
            folder.path().join(name).display().to_string()
        };
        let (one, two) = (file("one", "a\nb\n"), file("two", "c"));
        let settings =
            |limit| format!("[one]\nkeys = {one:?}\nrequests_per_minute = {limit}\n[two]\nkeys = {two:?}");
        let tenants = read(&settings(1), &Tenants::default()).expect("valid settings");
        assert_eq!(tenants.find("b").expect("a key").name, "one");
        assert_eq!(tenants.find("").err().expect("no key").kind, ErrorKind::Unauthorized);
        tenants.find("a").and_then(|tenant| tenant.admit()).expect("the first request");
        let tenants = read(&settings(1), &tenants).expect("valid settings");
        let error = tenants.find("b").and_then(|tenant| tenant.admit()).expect_err("the second request");
        assert!(matches!(error.kind, ErrorKind::RateLimited { wait_s: 1..=61 }), "{error:?}");
        file("two", "b");
        assert!(read(&settings(1), &tenants).is_err(), "both have the same key");
        assert!(Tenants::default().find("").is_err());
        assert!(read("", &tenants).expect("no tenants").find("").is_ok());
    }

    #[test]
    fn a_default_salt_depends_on_the_secret_and_an_explicit_one_does_not() {
        let tenant = |name: &str, salt: Option<&str>| Tenant {
            name: name.to_owned(),
            settings: TenantSettings { cache_salt: salt.map(str::to_owned), ..Default::default() },
            ..Default::default()
        };
        let [secret, other_secret] = [SaltSecret::random(), SaltSecret::random()];
        for requested in [None, Some("x")] {
            let salt = tenant("one", None).cache_salt(&secret, requested);
            assert_eq!(salt, tenant("one", None).cache_salt(&secret, requested));
            assert_ne!(salt, tenant("two", None).cache_salt(&secret, requested));
            assert_ne!(salt, tenant("one", None).cache_salt(&other_secret, requested));
        }

        let hash_of = |text: &str| Some(blake3::hash(text.as_bytes()).to_string());
        assert_eq!(tenant("one", Some("s")).cache_salt(&secret, None), Some("s".to_owned()));
        assert_eq!(tenant("one", Some("s")).cache_salt(&secret, Some("x")), hash_of("s/x"));
        assert_eq!(tenant("one", Some("")).cache_salt(&secret, None), None);
        assert_eq!(tenant("one", Some("")).cache_salt(&secret, Some("s")), hash_of("/s"));
    }

    #[test]
    fn an_empty_file_revokes_its_keys_and_admits_no_client() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let settings = format!("[one]\nkeys = {:?}", file.path());
        let mut tenants = Tenants::default();
        for keys in ["a", "", "a"] {
            std::fs::write(file.path(), keys).expect("the file is writable");
            tenants = read(&settings, &tenants).expect("valid settings");
            assert!(tenants.have_keys() && tenants.find("").is_err());
            assert_eq!(tenants.find("a").is_ok(), keys == "a");
        }
    }
}
