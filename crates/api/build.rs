//! Generates Rust code from `proto/`. protox parses the files, so no `protoc` is needed.

use std::path::{Path, PathBuf};

use prost::Message;
use prost_types::field_descriptor_proto::Type;
use prost_types::{FieldDescriptorProto, FileDescriptorSet};

/// The API for clients and operators. Only these files are visible in gRPC reflection.
const PUBLIC: &[&str] = &[
    "understudy/v1/access.proto",
    "understudy/v1/diagnostics.proto",
    "understudy/v1/kv.proto",
    "understudy/v1/pipeline.proto",
    "understudy/v1/lease.proto",
    "understudy/v1/two_phase.proto",
    "understudy/v1/revision.proto",
    "understudy/v1/undo.proto",
    "understudy/v1/usage.proto",
    "understudy/v1/slot.proto",
    "understudy/v1/verify.proto",
    "understudy/v1/subscription.proto",
    "understudy/v1/cluster.proto",
    "understudy/v1/members.proto",
    "understudy/v1/sites.proto",
    "understudy/v1/backup.proto",
];
/// The protocols between nodes.
const INTERNAL: &[&str] = &[
    "understudy/internal/v1/diagnostics.proto",
    "understudy/internal/v1/forwarding.proto",
    "understudy/internal/v1/greeting.proto",
    "understudy/internal/v1/digests.proto",
    "understudy/internal/v1/joining.proto",
    "understudy/internal/v1/mesh.proto",
    "understudy/internal/v1/raft.proto",
    "understudy/internal/v1/replication.proto",
    "understudy/internal/v1/storage.proto",
    "understudy/internal/v1/seeding.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The path is read at run time, because clones of the repository that share a target directory share this program,
    // too. The folder has a symbolic link to the files of the workspace, which `cargo package` replaces with copies.
    let root = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo:rerun-if-changed={}", root.join("understudy").display());
    let out = PathBuf::from(std::env::var("OUT_DIR")?);

    let public = protox::compile(PUBLIC, [&root])?;
    std::fs::write(out.join("understudy.v1.bin"), public.encode_to_vec())?;
    // The CLI prints the messages as JSON.
    let mut builder = tonic_prost_build::configure()
        .codec_path("crate::codec::Codec")
        .extern_path(".understudy.v1.ScanResponse", "crate::scan::ScanResponse")
        .bytes(".")
        .type_attribute(".", "#[derive(serde::Serialize)]")
        .field_attribute(".understudy.v1.ActiveKeys.key", "#[serde(skip)]")
        .enum_attribute(".", "#[serde(rename_all = \"snake_case\")]");
    for (path, attribute) in json_attributes(&public) {
        builder = builder.field_attribute(path, attribute);
    }
    builder.compile_fds(public)?;

    let internal = protox::compile(INTERNAL, [&root])?;
    std::fs::write(out.join("understudy.internal.v1.bin"), internal.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").compile_fds(internal)?;
    Ok(())
}

/// Attributes by path for the fields that need their own JSON format. Enums are words: generated messages contain the
/// numbers. The word of an unspecified value is empty. Durations are whole numbers, with the unit in the name.
fn json_attributes(files: &FileDescriptorSet) -> Vec<(String, String)> {
    let mut attributes = Vec::new();
    for file in &files.file {
        for kind in &file.enum_type {
            let path = format!(".{}.{}.{}", file.package(), kind.name(), kind.value[0].name());
            attributes.push((path, "#[serde(rename = \"\")]".to_owned()));
        }
        for message in &file.message_type {
            for field in &message.field {
                let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
                let oneof = oneof.and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
                let oneof = oneof.map_or_else(String::new, |oneof| format!("{}.", oneof.name()));
                let path = format!(".{}.{}.{oneof}{}", file.package(), message.name(), field.name());
                attributes.extend(field_attribute(field).map(|attribute| (path, attribute)));
            }
        }
    }
    attributes
}

fn field_attribute(field: &FieldDescriptorProto) -> Option<String> {
    let with = |function: &str| format!("serialize_with = \"crate::convert::{function}\"");
    let name = field.name();
    let options = match (field.type_name(), field.r#type()) {
        (".google.protobuf.Timestamp", _) => with("serialize_time"),
        // Most lags are shorter than a millisecond.
        (".google.protobuf.Duration", _) if name.ends_with("_lag") => {
            format!("rename = \"{name}_us\", {}", with("serialize_micros"))
        }
        (".google.protobuf.Duration", _) => format!("rename = \"{name}_ms\", {}", with("serialize_millis")),
        (kind, Type::Enum) => {
            let kind = kind.rsplit('.').next().unwrap_or_default();
            with(&format!("serialize_enum::<{kind}, _>"))
        }
        _ => return None,
    };
    Some(format!("#[serde({options})]"))
}
