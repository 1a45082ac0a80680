//! Decodes requests by way of JSON values.
//!
//! The derived parser is generic, and half a megabyte each time that it is compiled. Roles contain
//! requests, so each crate that reads a role would compile it again.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Result, Value};

use super::Request;

#[inline(never)]
fn from_value(value: Value) -> Result<Request> {
    Request::deserialize(value)
}

impl<'de> Deserialize<'de> for Request {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        from_value(Value::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Serialize for Request {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        // The derived function. A JSON value would sort the keys.
        Request::serialize(self, serializer)
    }
}
