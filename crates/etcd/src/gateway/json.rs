//! Converts between protobuf and the JSON of etcd: fields have the names of the proto files, 64-bit numbers are strings, bytes
//! are base64, and defaults are left out.

use bytes::{BufMut, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Status;
use understudy_types::limits::{TXN_DEPTH_MAX, TXN_STEPS_MAX};
use understudy_types::text::cut;

use super::HEADER_BYTES;
use crate::error::EtcdError;

/// Each level of a transaction has an object, a list, and the object of an operation.
const DEPTH_MAX: usize = 3 * TXN_DEPTH_MAX + 1;
/// Each operation has two objects.
const OBJECTS_MAX: usize = 2 * TXN_STEPS_MAX + 1;
/// A transaction has three lists.
const LISTS_MAX: usize = 3 * TXN_STEPS_MAX;
/// No operation has more than 16 fields.
const COMMAS_MAX: usize = 16 * TXN_STEPS_MAX;
/// For a string that stands for a number or an enum value, or has the wrong type.
const WORD_BYTES_MAX: usize = 1 << 10;
/// A larger answer is converted field by field, because a decoded message needs up to a hundred times its size.
const DECODED_BYTES_MAX: usize = 16 << 10;

/// Finds the end of an object while it arrives. It refuses text that would need too much memory once it is parsed.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    depth: usize,
    objects: usize,
    lists: usize,
    commas: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    /// Returns how many of these bytes belong to the object if it ends among them.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        // Most parts of a large request lie within a value.
        if self.is_in_string && !self.is_escaped && !bytes.contains(&b'"') && !bytes.contains(&b'\\') {
            return Ok(None);
        }
        for (index, byte) in bytes.iter().enumerate() {
            if self.is_in_string {
                self.is_in_string = self.is_escaped || *byte != b'"';
                self.is_escaped = !self.is_escaped && *byte == b'\\';
                continue;
            }
            match byte {
                b'{' => (self.depth, self.objects) = (self.depth + 1, self.objects + 1),
                _ if self.depth == 0 => return Err(invalid(&"it must be an object, which begins with {")),
                b'[' => {
                    self.depth += 1;
                    self.lists += 1;
                }
                b'}' | b']' if self.depth == 1 => return Ok(Some(index + 1)),
                b'}' | b']' => self.depth -= 1,
                b'"' => self.is_in_string = true,
                b',' => self.commas += 1,
                _ => {}
            }
            if self.depth > DEPTH_MAX
                || self.objects > OBJECTS_MAX
                || self.lists > LISTS_MAX
                || self.commas > COMMAS_MAX
            {
                return Err(EtcdError::TooManyOps.into());
            }
        }
        Ok(None)
    }
}

pub(super) fn invalid(why: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(format!("the JSON of the request is invalid: {}", cut(&why.to_string(), 200)))
}

/// Returns the message with its gRPC header.
pub(super) fn to_message(kind: MessageDescriptor, text: Vec<u8>) -> Result<Bytes, Status> {
    let mut value: Value = serde_json::from_slice(&text).map_err(|error| invalid(&error))?;
    drop(text);
    remove_unknown_fields(&kind, &mut value);
    check_strings(&kind, &value)?;
    let message = DynamicMessage::deserialize(kind, value).map_err(|error| invalid(&error))?;
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(HEADER_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).map_err(|_| EtcdError::RequestTooLarge)?);
    message.encode(&mut framed).expect("a vector grows");
    Ok(framed.into())
}

/// etcd ignores unknown fields. The option of the library for that would also turn a misspelt comparison into `EQUAL`.
fn remove_unknown_fields(kind: &MessageDescriptor, value: &mut Value) {
    if let Value::Array(items) = value {
        items.iter_mut().for_each(|item| remove_unknown_fields(kind, item));
    } else if let Value::Object(fields) = value {
        fields.retain(|name, value| {
            let field = kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name));
            if let Some(inner) = field.as_ref().and_then(|field| field.kind().as_message().cloned()) {
                remove_unknown_fields(&inner, value);
            }
            field.is_some()
        });
    }
}

/// Refuses a long string where none belongs. The error of the library would quote all of it, with up to six bytes for each one.
fn check_strings(kind: &MessageDescriptor, object: &Value) -> Result<(), Status> {
    for (name, value) in object.as_object().into_iter().flatten() {
        let Some(field) = kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name)) else { continue };
        let takes_text = matches!(field.kind(), Kind::Bytes | Kind::String) && field.is_list() == value.is_array();

        for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
            if !takes_text && item.as_str().is_some_and(|text| text.len() > WORD_BYTES_MAX) {
                return Err(invalid(&format!("the field {name} cannot be such a long string")));
            }
            if let Kind::Message(inner) = field.kind() {
                check_strings(&inner, item)?;
            }
        }
    }
    Ok(())
}

/// Appends the JSON of `message` to `text`. This server has encoded it, so the items of a list follow each other.
pub(super) fn write_message(kind: MessageDescriptor, mut message: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    if message.len() <= DECODED_BYTES_MAX {
        return write_decoded(kind, message, text);
    }

    let mut separator = b'{';
    while !message.is_empty() {
        let (number, encoded) = take_field(&mut message).map_err(unconvertible)?;
        let field = kind.get_field(number).ok_or_else(|| unconvertible("it has an unknown field"))?;
        if let Kind::Message(inner) = field.kind() {
            text.push(separator);
            text.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
            text.extend(field.is_list().then_some(b'['));
            write_items(&inner, encoded, text)?;
            text.extend(field.is_list().then_some(b']'));
        } else {
            // This writes an object with one field, whose braces are then replaced.
            let start = text.len();
            write_decoded(kind.clone(), encoded, text)?;
            text[start] = separator;
            text.pop();
        }
        separator = b',';
    }
    text.push(b'}');
    Ok(())
}

/// Splits off the first field with all its items. Returns its number and its encoding.
fn take_field(message: &mut Bytes) -> Result<(u32, Bytes), prost::DecodeError> {
    let (number, _) = decode_key(&mut &message[..])?;
    let mut length = 0;
    while length < message.len() {
        let mut rest = &message[length..];
        let (next, wire_type) = decode_key(&mut rest)?;
        if next != number {
            break;
        }
        skip_field(wire_type, next, &mut rest, DecodeContext::default())?;
        length = message.len() - rest.len();
    }
    Ok((number, message.split_to(length)))
}

/// `items` is the result of [`take_field`], which has checked their lengths.
fn write_items(kind: &MessageDescriptor, mut items: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    while !items.is_empty() {
        decode_key(&mut items).map_err(unconvertible)?;
        let length = decode_varint(&mut items).map_err(unconvertible)?;
        write_message(kind.clone(), items.split_to(length as usize), text)?;
        text.extend((!items.is_empty()).then_some(b','));
    }
    Ok(())
}

fn write_decoded(kind: MessageDescriptor, message: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    let message = DynamicMessage::decode(kind, message).map_err(unconvertible)?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(text), &options).map_err(unconvertible)
}

fn unconvertible(why: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot convert the answer to JSON: {why}"))
}

#[cfg(test)]
mod memory_tests;

#[cfg(test)]
mod tests {
    use understudy_etcd_api::etcdserverpb::{TxnRequest, compare, request_op};

    use super::*;
    use crate::methods::{descriptor, of_json};

    fn txn(text: &str) -> Result<TxnRequest, Status> {
        assert_eq!(Scanner::default().scan(text.as_bytes())?, Some(text.len()));
        let kind = descriptor(of_json("/v3/kv/txn").unwrap()).input();
        Ok(TxnRequest::decode(to_message(kind, text.into())?.slice(HEADER_BYTES..)).unwrap())
    }

    fn nested(levels: usize) -> String {
        let (open, close) = (r#"{"success":[{"request_txn":"#.repeat(levels - 1), "}]}".repeat(levels - 1));
        format!(r#"{open}{{"success":[{{"request_put":{{"key":"YQ=="}}}}]}}{close}"#)
    }

    #[test]
    fn the_end_of_an_object_is_found_however_it_is_split() {
        let object = r#"{"a":"}\"\\","b":[{"c":"]"}]}"#;
        let text = format!("{object}{{}}");
        for size in 1..=text.len() {
            let mut scanner = Scanner::default();
            let mut parts = text.as_bytes().chunks(size).enumerate();
            let end = parts.find_map(|(index, part)| Some(index * size + scanner.scan(part).unwrap()?));
            assert_eq!(end, Some(object.len()), "parts of {size} bytes");
        }
    }

    #[test]
    fn every_spelling_of_clients_is_read_and_unknown_fields_are_ignored() {
        let text = r#"{"retry":{"a":1},"compare":[{"target":"MOD","result":2,"modRevision":7,"key":"YQ=="}],
            "success":[{"requestPut":{"key":"YQ","lease":"9007199254740993","value":null,"other":[]}}]}"#;
        let txn = txn(text).unwrap();
        let compared = &txn.compare[0];
        assert_eq!((compared.target(), compared.result()), (compare::CompareTarget::Mod, compare::CompareResult::Less));
        assert_eq!(compared.target_union, Some(compare::TargetUnion::ModRevision(7)));
        let Some(request_op::Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((&put.key[..], put.lease), (&b"a"[..], 9_007_199_254_740_993));
    }

    #[test]
    fn invalid_json_is_refused_with_a_short_message() {
        let long = format!(r#"{{"compare":"{}"}}"#, "x".repeat(100_000));
        let texts = [r#"{"compare":[{"result":"LESSER"}]}"#, r#"{"compare":[{"key":"?"}]}"#, "{]", "[]", "{a}", &long];
        for text in texts {
            let refusal = txn(text).expect_err(text);
            assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
            assert!(refusal.message().contains("JSON") && refusal.message().len() < 300, "{refusal}");
        }
    }

    #[test]
    fn text_that_needs_too_much_memory_is_refused_before_it_is_parsed() {
        txn(&nested(TXN_DEPTH_MAX)).unwrap();
        let list = |item: &str, count: usize| format!(r#"{{"compare":[{}]}}"#, vec![item; count].join(","));
        for text in
            [nested(TXN_DEPTH_MAX + 1), list("{}", OBJECTS_MAX), list("[[]]", LISTS_MAX / 2), list("0", 2 * COMMAS_MAX)]
        {
            let refusal = Scanner::default().scan(text.as_bytes()).unwrap_err();
            assert_eq!(refusal.message(), EtcdError::TooManyOps.to_string());
        }
    }
}
