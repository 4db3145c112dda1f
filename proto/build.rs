//! Compiles the protobuf sources with `protox`, so that no system `protoc` is needed.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use protox::prost_reflect::DescriptorPool;

/// The package directories.
const PACKAGES: [&str; 3] = ["hearth/v1", "hearth/router/v1", "hearth/router/nodes/v1"];

/// Package whose messages the router also serves as JSON.
const JSON_PACKAGE: &str = ".hearth.router.v1";
const JSON_MESSAGE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)] \
    #[cfg_attr(feature = \"openapi\", derive(utoipa::ToSchema))]";
const JSON_ENUM: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(rename_all = \"snake_case\")] \
    #[cfg_attr(feature = \"openapi\", derive(utoipa::ToSchema))]";
/// Fields whose JSON form differs from their protobuf type: field, module of `crate::json`, type in the schema, and
/// default value.
const JSON_FIELDS: [(&str, &str, &str, &str); 22] = [
    ("Chain.seq_hashes", "hashes", "Vec<u64>", "json!([])"),
    ("Chain.block_hashes", "hashes", "Vec<u64>", "json!([])"),
    ("StoredChain.layout_id", "hex_bytes", "String", "\"\""),
    ("StoredChain.prefix_hashes", "hex_list", "Vec<String>", "json!([])"),
    ("LayoutMatch.layout_id", "hex_bytes", "String", "\"\""),
    ("EngineLayout.model_tag", "hex_bytes", "String", "\"\""),
    ("PrefixHashing.function", "hash_function", "HashFunction", "\"unspecified\""),
    ("PrefixHashing.root", "hex_bytes", "String", "\"\""),
    ("KeySeries.layout_id", "hex_bytes", "String", "\"\""),
    ("KeySeries.key_prefix", "hex_bytes", "String", "\"\""),
    ("KeySeries.key_suffix", "hex_bytes", "String", "\"\""),
    ("EngineAdapter.id", "hex_bytes", "String", "\"\""),
    ("EngineProblem.state", "sharing_state", "SharingState", "\"sharing\""),
    ("EventBatches.payloads", "hex_list", "Vec<String>", "json!([])"),
    ("TagEpoch.model_tag", "hex_bytes", "String", "\"\""),
    ("Miss.reason", "miss_reason", "MissReason", "\"unspecified\""),
    ("Miss.tier", "tier", "Tier", "\"unspecified\""),
    ("PlacePromptRequest.urgency", "urgency", "Urgency", "\"normal\""),
    ("LoadStep.tier", "tier", "Tier", "\"unspecified\""),
    ("ReportCompletionRequest.stage", "stage", "Stage", "\"complete\""),
    ("TransferMeasure.tier", "tier", "Tier", "\"unspecified\""),
    ("TransferMeasure.transport", "transport", "Transport", "\"unspecified\""),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    let mut sources = Vec::new();
    for package in PACKAGES {
        println!("cargo:rerun-if-changed=proto/{package}");
        for entry in std::fs::read_dir(root.join(package))? {
            sources.push(entry?.path());
        }
    }
    sources.sort();
    let descriptors = protox::compile(&sources, [root])?;

    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("schema.rs"), schema_source(&pool)?)?;

    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .message_attribute(JSON_PACKAGE, JSON_MESSAGE)
        .enum_attribute(JSON_PACKAGE, JSON_ENUM);
    for (field, module, schema, default) in JSON_FIELDS {
        let attribute = format!(
            "#[serde(with = \"crate::json::{module}\")] \
             #[cfg_attr(feature = \"openapi\", schema(value_type = {schema}, default = {default}))]"
        );
        builder = builder.field_attribute(format!("{JSON_PACKAGE}.{field}"), attribute);
    }
    builder.compile_fds(descriptors)?;

    for package in PACKAGES {
        let file = out_dir.join(format!("{}.rs", package.replace('/', ".")));
        let source = std::fs::read_to_string(&file)?;
        std::fs::write(file, without_async_trait(&source)?)?;
    }
    Ok(())
}

/// Changes the service traits in tonic's `source`, so that a plain `async fn` implements each call.
///
/// `#[async_trait]` gives every method lifetime bounds. The compiler then cannot reuse its proofs that a node's types are
/// `Send`, and repeats them for each call. That took half the server's compile time.
fn without_async_trait(source: &str) -> Result<String, &'static str> {
    const UNKNOWN_FORM: &str = "tonic generates its traits in another form; adapt `without_async_trait`";
    // Client methods are `pub`, so only trait methods start like this.
    const TRAIT_METHOD: &str = "\n        async fn ";

    let mut changed = String::new();
    let mut rest = source;
    while let Some((before, method)) = rest.split_once(TRAIT_METHOD) {
        let (signature, after) = method.split_once(';').ok_or(UNKNOWN_FORM)?;
        let (name_and_parameters, output) = signature.split_once("->").ok_or(UNKNOWN_FORM)?;
        changed +=
            &format!("{before}\n        fn {name_and_parameters}-> impl Future<Output ={output}> + Send;");
        rest = after;
    }
    changed += rest;
    Ok(changed.replace("#[async_trait]", ""))
}

/// Returns the source of the two tables that `crate::limits::schema` includes and describes.
fn schema_source(pool: &DescriptorPool) -> Result<String, std::fmt::Error> {
    let mut type_indices = BTreeMap::new();
    for (index, message) in pool.all_messages().enumerate() {
        type_indices.insert(message.full_name().to_owned(), index);
    }

    let mut source = String::from("const NESTED_TYPES: &[&[(u64, usize)]] = &[");
    for message in pool.all_messages() {
        let mut nested_types = Vec::new();
        for field in message.fields() {
            if let Some(field_type) = field.kind().as_message() {
                nested_types.push((field.number(), type_indices[field_type.full_name()]));
            }
        }
        writeln!(source, "&{nested_types:?},")?;
    }

    source += "]; const REQUEST_TYPES: &[(&str, usize)] = &[";
    for service in pool.services() {
        for call in service.methods() {
            let path = format!("/{}/{}", service.full_name(), call.name());
            let request_type = type_indices[call.input().full_name()];
            writeln!(source, "(\"{path}\", {request_type}),")?;
        }
    }
    Ok(source + "];")
}
