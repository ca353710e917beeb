//! Keys from tuples, which sort as the tuples do. This is FoundationDB's encoding, and the Python client has the same.
//!
//! ```
//! use understudy_client::tuples;
//!
//! let key = tuples::pack(&("order", 17));
//! assert!(key > tuples::pack(&("order", 9)));
//! assert_eq!(tuples::unpack(&key).ok(), Some(("order".to_owned(), 17)));
//! let orders = tuples::range(&("order",));
//! ```

use bytes::Bytes;
pub use foundationdb_tuple::{Bytes as ByteString, Element, PackError, TuplePack, TupleUnpack, unpack};

use crate::Scan;

pub fn pack(tuple: &impl TuplePack) -> Bytes {
    tuple.pack_to_vec().into()
}

/// The longer tuples that begin with `prefix`. It converts into [`crate::Keys`].
pub fn range(prefix: &impl TuplePack) -> Scan {
    let prefix = prefix.pack_to_vec();
    Scan::range([&prefix[..], &[0]].concat(), [&prefix[..], &[u8::MAX]].concat())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn bytes_of(digits: &str) -> Vec<u8> {
        (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
    }

    fn element_of(value: &Value) -> Element<'static> {
        match value {
            Value::Null => Element::Nil,
            Value::Bool(truth) => Element::Bool(*truth),
            Value::Number(number) if number.is_f64() => Element::Double(number.as_f64().unwrap()),
            Value::Number(number) => Element::Int(number.as_i64().unwrap()),
            Value::String(text) => Element::String(text.clone().into()),
            Value::Array(values) => Element::Tuple(values.iter().map(element_of).collect()),
            Value::Object(fields) => Element::Bytes(bytes_of(fields["bytes"].as_str().unwrap()).into()),
        }
    }

    #[test]
    fn the_keys_are_those_of_the_python_client() {
        let lines = include_str!("../../../clients/tuple-vectors.txt").lines().filter(|line| !line.starts_with('#'));
        for (text, digits) in lines.map(|line| line.split_once('=').unwrap()) {
            let values: Vec<Value> = serde_json::from_str(text).unwrap();
            let tuple: Vec<Element> = values.iter().map(element_of).collect();
            let key = bytes_of(digits.trim());
            assert_eq!(pack(&tuple), key, "{text}");
            assert_eq!(unpack::<Vec<Element>>(&key).unwrap(), tuple, "{text}");
        }
    }
}
