//! Request formats for Mooncake (RFC #1403) and Dynamo's indexer.
//!
//! *Source*: <https://github.com/kvcache-ai/Mooncake/issues/1403> and the API document of Mooncake's
//! conductor; the requests of `dynamo.indexer` 1.6.1.

use std::fmt;

use hearth_proto::NamespaceId;
use hearth_proto::json::Hash64;
use hearth_router::catalog::{KeyError, PartitionKey, PartitionSelector, WorkerKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::StoreQuery;
use crate::ingest::{AddressError, PublisherAddress, Registration};
use crate::tenancy::partition_names::{DEFAULT_TENANT, NAMESPACE_MARK, model_with_salt, split_salt};

/// Error in a request. Each message names the fix.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error(transparent)]
    Json(#[from] crate::json::JsonError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    PublisherAddress(#[from] AddressError),
    #[error("{0} is missing; add it")]
    Missing(&'static str),
    #[error("`lora_id` is only valid within one process; name the adapter in `lora_name`")]
    LoraId,
    #[error("hashes already include the salt; omit `cache_salt`")]
    SaltWithHashes,
    #[error("a tenant name must not start with a control character; remove it")]
    MarkedTenant,
}

/// Name of an instance. Dynamo uses numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "a name or a number")]
pub(super) enum InstanceName {
    Number(i64),
    /// A number beyond the range of `i64`.
    Large(u64),
    Text(String),
}

/// A request's model and tenant, under the field names from both formats.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
struct ModelScope {
    /// Name of the model in Mooncake's queries.
    model: Option<String>,
    /// Name of the model in Dynamo's requests.
    model_name: Option<String>,
    /// Name of the model in Mooncake's registrations.
    modelname: Option<String>,
    tenant_id: Option<String>,
    /// Dynamo's name for the tenant. It takes precedence over `tenant_id`.
    routing_group: Option<String>,
    /// Name of the LoRA adapter.
    lora_name: Option<String>,
    /// Not supported: these ids are only valid within one process.
    lora_id: Option<serde_json::Value>,
    /// Tokens in a block. Required in registrations.
    block_size: Option<u32>,
    /// Salt that separates this deployment's blocks from other deployments of the same model. `additionalsalt` is an alias.
    #[serde(alias = "additionalsalt")]
    additional_salt: Option<String>,
}

/// Registration of an engine whose KV events the cluster should follow.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(expecting = "an object that names an engine")]
pub(crate) struct RegisterRequest {
    instance_id: InstanceName,
    /// Address at which the engine publishes its events: `tcp://host:port`.
    endpoint: String,
    /// Address from which the router can request missed events.
    replay_endpoint: Option<String>,
    dp_rank: Option<u32>,
    /// Whether the registration expires when the publisher has been unreachable for 30 s. Intended for callers that
    /// re-register.
    #[serde(default)]
    expires: bool,
    #[serde(flatten)]
    scope: ModelScope,
}

/// Selection of engines to unregister. An omitted field matches all engines.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(expecting = "an object that names engines")]
pub(crate) struct UnregisterRequest {
    instance_id: InstanceName,
    dp_rank: Option<u32>,
    #[serde(flatten)]
    scope: ModelScope,
}

/// A chain of blocks, for a query about the instances that hold it.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(expecting = "an object with a model and a chain")]
pub(crate) struct QueryRequest {
    /// Tokens of the prompt; required by `/query`.
    token_ids: Option<Vec<u32>>,
    /// Hashes that each cover a block and all blocks before it; for `/query_by_hash`.
    /// `block_hash` is an alias.
    #[serde(alias = "block_hash")]
    #[schema(value_type = Option<Vec<u64>>)]
    seq_hashes: Option<Vec<Hash64>>,
    /// Hashes that each cover the tokens of one block; for `/query_by_hash`.
    #[schema(value_type = Option<Vec<u64>>)]
    block_hashes: Option<Vec<Hash64>>,
    /// Salt that separates the chain from equal ones. Only allowed together with `token_ids`.
    cache_salt: Option<String>,
    instance_id: Option<InstanceName>,
    #[serde(flatten)]
    scope: ModelScope,
}

/// A query's chain, in one of its representations.
#[derive(Debug)]
pub(super) enum QueriedChain {
    Tokens(Vec<u32>),
    Sequence(Vec<u64>),
    Local(Vec<u64>),
}

/// A validated query.
#[derive(Debug)]
pub(super) struct PrefixQuery {
    pub(super) chain: QueriedChain,
    pub(super) salt: Option<String>,
    pub(super) instance: Option<String>,
    pub(super) tenant: String,
    /// Whether the query uses Dynamo's field names. The response then has Dynamo's format.
    pub(super) uses_dynamo_format: bool,
    model: String,
    lora: Option<String>,
    block_size: Option<u32>,
}

/// Selection of workers. `None` matches all.
#[derive(Clone, Debug)]
pub(super) struct WorkerSelector {
    /// Whether the request uses Dynamo's field names. The response then has Dynamo's format.
    pub(super) uses_dynamo_format: bool,
    instance: String,
    dp_rank: Option<u32>,
    model: String,
    tenant: Option<String>,
    lora: Option<String>,
    block_size: Option<u32>,
}

impl ModelScope {
    /// Returns the model's name as partitions use it, with the additional salt appended. Fails if the request has none
    /// of the three fields for the name.
    fn model(&self) -> Result<String, RequestError> {
        let given_name = self.model_name.as_ref().or(self.modelname.as_ref()).or(self.model.as_ref());
        let model = given_name.ok_or(RequestError::Missing("`model_name` or `model`"))?;
        let salt = self.additional_salt.as_deref().unwrap_or_default();
        Ok(model_with_salt(model, salt).into_owned())
    }

    /// Whether the request has Dynamo's format. In registrations, only Dynamo uses the field `model_name`.
    fn uses_dynamo_format(&self) -> bool {
        self.model_name.is_some()
    }

    /// Returns the tenant, if the request names one.
    fn tenant_name(&self) -> Option<&str> {
        self.routing_group.as_deref().or(self.tenant_id.as_deref())
    }

    /// Returns the tenant of the request, or else the default one.
    fn tenant(&self) -> String {
        self.tenant_name().unwrap_or(DEFAULT_TENANT).to_owned()
    }

    /// Returns the name of the adapter, if there is one. An adapter that has only an id is refused.
    fn lora(&self) -> Result<Option<String>, RequestError> {
        let has_id = self.lora_id.as_ref().is_some_and(|id| !id.is_null());
        if has_id && self.lora_name.is_none() {
            return Err(RequestError::LoraId);
        }
        Ok(self.lora_name.clone().filter(|name| !name.is_empty()))
    }
}

impl RegisterRequest {
    /// Checks the names, the block size and the addresses of the request, and returns them as a registration.
    pub(super) fn validate(self, namespace: NamespaceId) -> Result<Registration, RequestError> {
        if self.scope.tenant().starts_with(NAMESPACE_MARK) {
            return Err(RequestError::MarkedTenant);
        }
        let block_size = self.scope.block_size.ok_or(RequestError::Missing("`block_size`"))?;
        let lora = self.scope.lora()?;
        let model = self.scope.model()?;
        Ok(Registration {
            partition: PartitionKey::new(&model, &self.scope.tenant(), lora.as_deref(), block_size)?
                .in_namespace(namespace),
            worker: WorkerKey::new(&self.instance_id.to_string(), self.dp_rank.unwrap_or(0))?,
            has_numeric_name: self.instance_id.has_numeric_name(),
            uses_dynamo_format: self.scope.uses_dynamo_format(),
            endpoint: PublisherAddress::parse(&self.endpoint)?,
            replay: self.replay_endpoint.as_deref().map(PublisherAddress::parse).transpose()?,
            expires: self.expires,
        })
    }
}

impl UnregisterRequest {
    /// Converts the request to a selector for the workers to unregister. An omitted tenant matches all tenants, not
    /// only the default one.
    pub(super) fn validate(self) -> Result<WorkerSelector, RequestError> {
        Ok(WorkerSelector {
            model: self.scope.model()?,
            lora: self.scope.lora()?,
            tenant: self.scope.tenant_name().map(str::to_owned),
            uses_dynamo_format: self.scope.uses_dynamo_format(),
            block_size: self.scope.block_size,
            instance: self.instance_id.to_string(),
            dp_rank: self.dp_rank,
        })
    }
}

impl WorkerSelector {
    pub(super) fn matches(&self, partition: &PartitionKey, worker: &WorkerKey) -> bool {
        partition.model() == self.model
            && worker.instance() == self.instance
            && self.dp_rank.is_none_or(|rank| rank == worker.dp_rank())
            && self.tenant.as_deref().is_none_or(|tenant| tenant == partition.tenant())
            && self.lora.as_deref().is_none_or(|lora| partition.lora() == Some(lora))
            && self.block_size.is_none_or(|size| size == partition.block_size())
    }
}

impl QueryRequest {
    /// Validates a `/query` request.
    pub(super) fn by_tokens(mut self) -> Result<PrefixQuery, RequestError> {
        let tokens = self.token_ids.take().ok_or(RequestError::Missing("`token_ids`"))?;
        self.build_query(QueriedChain::Tokens(tokens))
    }

    /// Validates a `/query_by_hash` request.
    pub(super) fn by_hash(mut self) -> Result<PrefixQuery, RequestError> {
        if self.cache_salt.as_deref().is_some_and(|salt| !salt.is_empty()) {
            return Err(RequestError::SaltWithHashes);
        }
        let chain = if let Some(hashes) = self.seq_hashes.take() {
            QueriedChain::Sequence(hash_values(hashes))
        } else if let Some(hashes) = self.block_hashes.take() {
            QueriedChain::Local(hash_values(hashes))
        } else {
            return Err(RequestError::Missing("`seq_hashes` or `block_hashes`"));
        };
        self.build_query(chain)
    }

    fn build_query(self, chain: QueriedChain) -> Result<PrefixQuery, RequestError> {
        Ok(PrefixQuery {
            chain,
            // In queries, only Mooncake uses the field `model`.
            uses_dynamo_format: self.scope.model.is_none(),
            model: self.scope.model()?,
            tenant: self.scope.tenant(),
            lora: self.scope.lora()?,
            block_size: self.scope.block_size,
            salt: self.cache_salt.filter(|salt| !salt.is_empty()),
            instance: self.instance_id.map(|name| name.to_string()),
        })
    }
}

impl PrefixQuery {
    /// Whether the query covers the partitions of all adapters. Dynamo's block hashes already depend on the
    /// adapter, so its queries need not name one.
    pub(super) fn matches_any_adapter(&self) -> bool {
        self.lora.is_none() && matches!(self.chain, QueriedChain::Local(_))
    }

    /// Returns the query for the store, which needs tokens to find anything.
    pub(super) fn store_query(&self, namespace: NamespaceId) -> StoreQuery<'_> {
        let tokens = match &self.chain {
            QueriedChain::Tokens(tokens) => tokens.as_slice(),
            QueriedChain::Sequence(_) | QueriedChain::Local(_) => &[],
        };
        let (model, additional_salt) = split_salt(&self.model);
        StoreQuery {
            namespace,
            model,
            has_additional_salt: additional_salt.is_some(),
            tenant: &self.tenant,
            lora: self.lora.as_deref(),
            tokens,
            salt: self.salt.as_deref(),
            includes_unused: false,
        }
    }

    pub(super) fn partition_selector(&self, namespace: NamespaceId) -> PartitionSelector<'_> {
        PartitionSelector {
            namespace,
            model: &self.model,
            tenant: &self.tenant,
            lora: self.lora.as_deref(),
            block_size: self.block_size,
        }
    }
}

impl InstanceName {
    /// Returns the name in the form in which the instance was registered: as a number or as text.
    pub(super) fn new(name: &str, has_numeric_name: bool) -> Self {
        if has_numeric_name {
            if let Ok(number) = name.parse::<i64>() {
                return Self::Number(number);
            }
            if let Ok(number) = name.parse::<u64>() {
                return Self::Large(number);
            }
        }
        Self::Text(name.to_owned())
    }

    fn has_numeric_name(&self) -> bool {
        !matches!(self, Self::Text(_))
    }
}

impl fmt::Display for InstanceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Large(number) => write!(f, "{number}"),
            Self::Text(name) => f.write_str(name),
        }
    }
}

fn hash_values(hashes: Vec<Hash64>) -> Vec<u64> {
    hashes.into_iter().map(|Hash64(value)| value).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tenancy::partition_names::model_and_salt;

    fn register(request: serde_json::Value) -> Result<Registration, RequestError> {
        serde_json::from_value::<RegisterRequest>(request)
            .map_err(crate::json::JsonError::from)?
            .validate(NamespaceId::DEFAULT)
    }

    #[test]
    fn registration_accepts_both_formats() {
        let mooncake_request = json!({
            "endpoint": "tcp://1.1.1.1:5557", "replay_endpoint": "tcp://1.1.1.1:5558", "type": "vLLM",
            "modelname": "deepseek", "lora_name": "sql-adapter", "tenant_id": "a", "instance_id": "node1",
            "block_size": 128, "dp_rank": 1, "additionalsalt": "w8a8",
        });
        let registration = register(mooncake_request).expect("a valid registration");
        assert_eq!(model_and_salt(&registration.partition), ("deepseek", Some("w8a8")));
        assert_eq!(
            (registration.partition.tenant(), registration.partition.lora()),
            ("a", Some("sql-adapter"))
        );
        assert_eq!((registration.worker.instance(), registration.worker.dp_rank()), ("node1", 1));
        assert!(!registration.has_numeric_name && !registration.uses_dynamo_format);
        let dynamo_request = json!({
            "instance_id": 7, "endpoint": "tcp://h:1", "model_name": "m", "routing_group": "b", "block_size": 16,
        });
        let registration = register(dynamo_request).expect("a valid registration");
        assert_eq!(model_and_salt(&registration.partition), ("m", None));
        assert_eq!((registration.partition.tenant(), registration.partition.block_size()), ("b", 16));
        assert_eq!((registration.worker.instance(), registration.worker.dp_rank()), ("7", 0));
        assert!(registration.has_numeric_name && registration.uses_dynamo_format);
    }

    #[test]
    fn routing_group_takes_precedence_over_tenant() {
        let request = json!({
            "instance_id": 7, "endpoint": "tcp://h:1", "model_name": "m", "block_size": 16,
            "tenant_id": "tenant", "routing_group": "group",
        });
        assert_eq!(register(request.clone()).expect("a valid registration").partition.tenant(), "group");
        let selector = serde_json::from_value::<UnregisterRequest>(request).expect("JSON").validate();
        assert_eq!(selector.expect("a valid selection").tenant.as_deref(), Some("group"));
        let ask =
            json!({ "model_name": "m", "token_ids": [], "tenant_id": "tenant", "routing_group": "group" });
        let query = serde_json::from_value::<QueryRequest>(ask).expect("JSON").by_tokens();
        assert_eq!(query.expect("a valid query").tenant, "group");
    }

    #[test]
    fn invalid_registration_names_the_field() {
        let good = json!({ "instance_id": 1, "endpoint": "tcp://h:1", "model_name": "m", "block_size": 16 });
        for (key, value, expected) in [
            ("block_size", json!(0), "from 1"),
            ("block_size", json!(null), "`block_size` is missing"),
            ("block_size", json!(-5), "invalid value"),
            ("model_name", json!(null), "`model_name` or `model` is missing"),
            ("endpoint", json!("tcp://*:5557"), "name of its host"),
            ("instance_id", json!(""), "no name"),
            ("instance_id", json!([]), "a name or a number"),
            ("lora_id", json!(3), "`lora_name`"),
        ] {
            let mut request = good.clone();
            request[key] = value;
            let error = register(request).expect_err(key).to_string();
            assert!(error.contains(expected), "{key}: {error}");
        }
    }

    #[test]
    fn hashes_are_parsed_in_every_form() {
        let ask = json!({
            "model": "m", "block_size": 16,
            "seq_hashes": [1, -1, 18_446_744_073_709_551_615_u64, "2", "-2", "0xff"],
        });
        let query =
            serde_json::from_value::<QueryRequest>(ask).expect("JSON").by_hash().expect("a valid query");
        let QueriedChain::Sequence(hashes) = &query.chain else { panic!("{query:?}") };
        assert_eq!(hashes, &[1, u64::MAX, u64::MAX, 2, u64::MAX - 1, 0xff]);
        assert!(!query.uses_dynamo_format);
        for bad in [json!([1.5]), json!(["x"]), json!([null]), json!("1")] {
            assert!(
                serde_json::from_value::<QueryRequest>(json!({ "model": "m", "seq_hashes": bad })).is_err()
            );
        }
    }

    #[test]
    fn query_by_hash_needs_hashes_and_no_salt() {
        let by_hash =
            |ask: serde_json::Value| serde_json::from_value::<QueryRequest>(ask).expect("JSON").by_hash();
        let with_salt = json!({ "model_name": "m", "block_hashes": [1], "cache_salt": "s" });
        assert!(matches!(by_hash(with_salt), Err(RequestError::SaltWithHashes)));
        assert!(matches!(by_hash(json!({ "model_name": "m" })), Err(RequestError::Missing(_))));
        let dynamo_request =
            by_hash(json!({ "model_name": "m", "block_hashes": [-3] })).expect("a valid query");
        assert!(
            dynamo_request.uses_dynamo_format
                && matches!(dynamo_request.chain, QueriedChain::Local(hashes) if hashes == [u64::MAX - 2])
        );
    }
}
