//! The released gRPC calls, messages and error reasons.

use anyhow::{Context, Result};
use cluster_tests::compose::workspace;
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use tonic::Status;
use understudy_api::error::{DOMAIN, Reason, RpcError, UnknownWhy};
use understudy_api::v1::FILE_DESCRIPTOR_SET;
use understudy_types::{Lsn, Position, RequestId, TimelineId};

use super::{Facts, check};

#[test]
fn calls_and_fields_keep_their_names_numbers_and_types() -> Result<()> {
    let mut facts = Facts::new();
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)?.file;
    for file in files.iter().filter(|file| file.package().starts_with("understudy")) {
        add_types(&mut facts, file.package(), &file.message_type, &file.enum_type);
        for service in &file.service {
            for call in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                let input = format!("{}{}", stream(call.client_streaming()), call.input_type());
                let output = format!("{}{}", stream(call.server_streaming()), call.output_type());
                facts.insert(format!("{}.{}/{}: {input} -> {output}", file.package(), service.name(), call.name()));
            }
        }
    }
    check("protobuf.txt", &facts)
}

fn add_types(facts: &mut Facts, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
    for kind in enums {
        let values = kind.value.iter();
        facts.extend(values.map(|value| format!("{scope}.{}.{} = {}", kind.name(), value.name(), value.number())));
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = field.type_name.as_deref().unwrap_or(field.r#type().as_str_name());
            let oneof = field.oneof_index.map(|index| format!(" in {}", message.oneof_decl[index as usize].name()));
            let (label, oneof) = (field.label().as_str_name(), oneof.unwrap_or_default());
            facts.insert(format!("{scope}.{} = {}: {label} {kind}{oneof}", field.name(), field.number()));
        }
        add_types(facts, &scope, &message.nested_type, &message.enum_type);
    }
}

#[test]
fn error_reasons_keep_their_codes_and_metadata() -> Result<()> {
    let mut facts = Facts::from([format!("domain {DOMAIN}")]);
    for reason in Reason::ALL {
        let code = Status::from(RpcError::new(reason, "")).code();
        let (retryable, effect) = (reason.is_retryable(), reason.may_have_taken_effect());
        facts.insert(format!("{reason}: code {code:?}, retryable {retryable}, may have taken effect {effect}"));
    }
    for error in errors_with_metadata() {
        let status = Status::from(error);
        let received = RpcError::from_status(&status).context("an error without a reason")?;
        let (reason, code) = (received.reason, status.code());
        facts.extend(received.metadata.iter().map(|(key, value)| format!("{reason}: code {code:?}, {key} = {value}")));
    }
    check("errors.txt", &facts)
}

fn errors_with_metadata() -> Vec<RpcError> {
    let position = Position::new(TimelineId::new(2), Lsn::new(300));
    let visible = Position::new(TimelineId::new(1), Lsn::new(200));
    let unknown = [UnknownWhy::Deadline, UnknownWhy::StepDown, UnknownWhy::Stopping, UnknownWhy::Cancelled];
    let mut errors = unknown.map(|why| RpcError::commit_outcome_unknown(Some(position), why)).to_vec();
    errors.extend([
        RpcError::not_primary("a commit", "a", "a:7400"),
        RpcError::precondition_failed(b"key", "no value", "a value"),
        RpcError::request_id_reused(RequestId::new([1; 16]), position),
        RpcError::queue_full(10),
        RpcError::no_space("a", 10, 20),
        RpcError::limit_exceeded("a key", 20, 10, "bytes"),
        RpcError::wrong_cluster("one", "other"),
        RpcError::wrong_node("one", "other"),
        RpcError::not_leader("a change", Some(("a", "a:7400"))),
        RpcError::position_abandoned("a read", position, Some(visible.lsn), TimelineId::new(3)),
        RpcError::position_not_reached("a read", position, visible, ""),
        RpcError::position_too_old("a read", position, Lsn::new(400)),
        RpcError::too_stale("a read", 10, Some(20), Some(("a", "a:7400"))),
        RpcError::too_many_reads("a read", 10, ""),
        RpcError::node_busy("a read", 10, ""),
    ]);
    errors
}

/// A running cluster has only some of the metrics. Another test checks that the documented ones are those of the server.
#[test]
fn metrics_keep_their_names_types_and_labels() -> Result<()> {
    let text = std::fs::read_to_string(workspace().join("docs/monitoring.md"))?;
    let rows = text.lines().filter(|line| line.starts_with("| `understudy_"));
    let fact = |row: &str| {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        format!("{}{{{}}}: {}", cells[1], cells[3], cells[2])
    };
    check("metrics.txt", &rows.map(fact).collect())
}
