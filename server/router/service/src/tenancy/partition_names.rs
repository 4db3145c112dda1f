//! Conversion between a request's tenant and model, and partition names.

use std::borrow::Cow;

use hearth_proto::NamespaceId;
use hearth_router::catalog::PartitionKey;

/// Tenant of requests that name none.
pub(crate) const DEFAULT_TENANT: &str = "default";
/// Separator between a model name and a salt. The salt keeps a deployment's blocks apart from other deployments of the model.
const SALT_SEPARATOR: char = '\u{1f}';

/// The character that encloses the namespace id at the start of a stored string.
pub(crate) const NAMESPACE_MARK: char = '\u{1f}';

/// Prefixes a registration string with its namespace. Strings in the default namespace are unchanged.
pub(crate) fn with_namespace(namespace: NamespaceId, text: &str) -> String {
    if namespace == NamespaceId::DEFAULT {
        return text.to_owned();
    }
    format!("{NAMESPACE_MARK}{}{NAMESPACE_MARK}{text}", namespace.0)
}

/// Splits a result of [`with_namespace`] into the namespace and the text; `None` if the namespace is malformed.
pub(crate) fn split_namespace(stored: &str) -> Option<(NamespaceId, &str)> {
    let Some(marked) = stored.strip_prefix(NAMESPACE_MARK) else {
        return Some((NamespaceId::DEFAULT, stored));
    };
    let (id, text) = marked.split_once(NAMESPACE_MARK)?;
    Some((NamespaceId(id.parse().ok()?), text))
}

/// Returns the tenant, or the default one if it is empty.
pub(crate) fn tenant_or_default(tenant: &str) -> &str {
    if tenant.is_empty() { DEFAULT_TENANT } else { tenant }
}

/// Returns the model name for a partition, with the salt if there is one.
pub(crate) fn model_with_salt<'a>(model: &'a str, salt: &str) -> Cow<'a, str> {
    if salt.is_empty() { model.into() } else { format!("{model}{SALT_SEPARATOR}{salt}").into() }
}

/// Returns the model and the salt from the name of a partition.
pub(crate) fn model_and_salt(partition: &PartitionKey) -> (&str, Option<&str>) {
    split_salt(partition.model())
}

/// Returns the model of a partition as requests name it, without the salt.
pub(crate) fn served_name(partition: &PartitionKey) -> &str {
    let (model, _) = model_and_salt(partition);
    model
}

/// Splits a name that [`model_with_salt`] has returned into the model and the salt.
pub(crate) fn split_salt(name: &str) -> (&str, Option<&str>) {
    match name.split_once(SALT_SEPARATOR) {
        Some((model, salt)) => (model, Some(salt)),
        None => (name, None),
    }
}
