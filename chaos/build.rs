//! Lists the fields of all gRPC requests, from which `hearth-chaos hostile` generates its attacks.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use protox::prost_reflect::{DescriptorPool, Kind};

/// The protobuf source directory.
const ROOT: &str = "../proto/proto";
/// The package directories.
const PACKAGES: [&str; 3] = ["hearth/v1", "hearth/router/v1", "hearth/router/nodes/v1"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    let mut sources = Vec::new();
    for package in PACKAGES {
        for entry in std::fs::read_dir(Path::new(ROOT).join(package))? {
            sources.push(entry?.path());
        }
    }
    sources.sort();
    let pool = DescriptorPool::from_file_descriptor_set(protox::compile(&sources, [ROOT])?)?;

    let mut source = String::from("const FIELDS: &[SchemaField] = &[");
    for message in pool.all_messages() {
        for field in message.fields() {
            let kind = match field.kind() {
                Kind::Message(nested) => format!("Message({:?})", nested.name()),
                Kind::String => "Text".to_owned(),
                Kind::Bytes => "Bytes".to_owned(),
                Kind::Double => "Double".to_owned(),
                Kind::Fixed32 => "Fixed32".to_owned(),
                Kind::Fixed64 => "Fixed64".to_owned(),
                Kind::Bool => "Bool".to_owned(),
                Kind::Uint32 | Kind::Uint64 | Kind::Enum(_) => "Varint".to_owned(),
                other => {
                    return Err(format!("the attacks cannot encode {other:?}; add it to `FieldKind`").into());
                }
            };
            writeln!(
                source,
                "SchemaField {{ message: {:?}, name: {:?}, number: {}, is_list: {}, kind: FieldKind::{kind} }},",
                message.name(),
                field.name(),
                field.number(),
                field.is_list()
            )?;
        }
    }

    source += "]; const REQUEST_TYPES: &[(&str, &str)] = &[";
    for service in pool.services() {
        for call in service.methods() {
            writeln!(source, "(\"/{}/{}\", {:?}),", service.full_name(), call.name(), call.input().name())?;
        }
    }
    std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("schema.rs"), source + "];")?;
    Ok(())
}
