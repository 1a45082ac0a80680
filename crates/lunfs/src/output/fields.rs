//! Field types for the records that commands print.

use lunfs_api::record::{Decoded, Object, Record};
use lunfs_api::schema::{Key, Shape};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The prefix of a raw identifier.
const RAW: &str = "r#";

/// A value whose contents `lunfs schema` does not describe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Any(pub Value);

impl Shape for Any {
    const KIND: &str = "any";
}

/// A flattened record with keys that are Rust keywords: the field `r#type` is the key `type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keywords<R>(pub R);

impl<R: Record> Record for Keywords<R> {
    fn take(object: &mut Object) -> Decoded<Keywords<R>> {
        let field = |key: Key| object.remove(&plain(&key.path)).map(|value| (key.path, value));
        R::take(&mut R::keys().into_iter().filter_map(field).collect()).map(Keywords)
    }

    fn put(&self, object: &mut Object) {
        object.extend(self.0.to_object().into_iter().map(|(field, value)| (plain(&field), value)));
    }

    fn keys() -> Vec<Key> {
        R::keys().into_iter().map(|key| Key { path: plain(&key.path), ..key }).collect()
    }
}

fn plain(field: &str) -> String {
    field.trim_start_matches(RAW).into()
}
