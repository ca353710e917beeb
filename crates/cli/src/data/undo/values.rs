//! The old and new values of keys.

use serde_json::{Map, Value};
use understudy_api::v1;

use crate::output::{insert_bytes, quoted_value};

const CHARS_MAX: usize = 200;

/// `None` stands for a state that is not known.
pub fn value_text(shown: Option<&v1::ShownValue>) -> String {
    match shown {
        None => "(unknown)".to_owned(),
        Some(shown) if !shown.exists => "(absent)".to_owned(),
        Some(shown) if shown.value.len() > CHARS_MAX => {
            format!("{} ({} bytes)", quoted_value(&shown.value, CHARS_MAX), shown.size)
        }
        Some(shown) => quoted_value(&shown.value, CHARS_MAX),
    }
}

pub fn value_json(shown: Option<&v1::ShownValue>) -> Value {
    let Some(shown) = shown else { return Value::Null };
    let mut object = Map::new();
    object.insert("exists".to_owned(), shown.exists.into());
    if shown.exists {
        insert_bytes(&mut object, "value", &shown.value);
        object.insert("size".to_owned(), shown.size.into());
    }
    object.into()
}
