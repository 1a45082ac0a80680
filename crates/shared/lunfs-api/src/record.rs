//! Records: structs that are JSON objects, and that describe their own keys.
//!
//! A field is a key, and its documentation is the key's meaning in `lunfs schema`.
//!
//! | field | in JSON |
//! |---|---|
//! | `T` | always present; read as the default if it is missing or null |
//! | `Option<T>` | always present, and may be null |
//! | `#[key(optional)] Option<T>` | absent if `None` |
//! | `#[key(flatten)] R` | the keys of the record `R` |
//! | `#[key(flatten)] Option<R>` | all of them or none |
//! | `#[key(flatten)] Unknown` | all keys that no earlier field has taken, so it comes last |
//!
//! `#[unit(bytes)]` gives the unit of an integer, and `#[each("a path")]` the meaning of the
//! elements of an array that are not objects.

use std::marker::PhantomData;

#[doc(hidden)]
pub use serde;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Value};

use crate::schema::{Key, Notes, Shape};

/// A JSON object.
pub type Object = serde_json::Map<String, Value>;
/// The result of decoding.
pub type Decoded<T> = Result<T, Error>;

/// A set of keys. [`record!`](crate::record!) implements it.
pub trait Record: Sized {
    /// Removes its keys from `object`.
    fn take(object: &mut Object) -> Decoded<Self>;
    /// Adds its keys to `object`.
    fn put(&self, object: &mut Object);
    /// Its keys, each followed by those within it.
    fn keys() -> Vec<Key>;

    /// Its keys and values.
    fn to_object(&self) -> Object {
        let mut object = Object::new();
        self.put(&mut object);
        object
    }
}

/// The keys of a later version. They are kept, so that `--json` prints them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unknown(pub Object);

impl Record for Unknown {
    fn take(object: &mut Object) -> Decoded<Unknown> {
        Ok(Unknown(std::mem::take(object)))
    }

    fn put(&self, object: &mut Object) {
        for (key, value) in &self.0 {
            object.entry(key).or_insert_with(|| value.clone());
        }
    }

    fn keys() -> Vec<Key> {
        Vec::new()
    }
}

impl<R: Record> Record for Option<R> {
    fn take(object: &mut Object) -> Decoded<Option<R>> {
        let before = object.len();
        let record = R::take(object)?;
        Ok((object.len() < before).then_some(record))
    }

    fn put(&self, object: &mut Object) {
        self.iter().for_each(|record| record.put(object));
    }

    fn keys() -> Vec<Key> {
        let optional = |key: Key| Key { is_optional: key.is_optional || key.is_outermost(), ..key };
        R::keys().into_iter().map(optional).collect()
    }
}

/// The key of a field: `r#type` is `type`.
#[doc(hidden)]
#[macro_export]
macro_rules! key {
    (r#type) => {
        "type"
    };
    ($field:ident) => {
        stringify!($field)
    };
}

/// Declares structs that implement [`Record`], `Serialize` and `Deserialize`.
#[macro_export]
macro_rules! record {
    ($(
        $(#[doc = $doc:literal])*
        $visibility:vis struct $name:ident {$(
            $(#[doc = $meaning:literal])*
            $(#[key($mode:ident)])?
            $(#[unit($unit:ident)])?
            $(#[each($each:literal)])?
            pub $field:ident: $type:ty,
        )*}
    )*) => {$(
        $(#[doc = $doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        $visibility struct $name {
            $($(#[doc = $meaning])* pub $field: $type,)*
        }

        impl $crate::record::Record for $name {
            fn take(object: &mut $crate::record::Object) -> $crate::record::Decoded<$name> {
                Ok($name {
                    $($field: $crate::record$(::$mode)?::take(object, $crate::key!($field))?,)*
                })
            }

            fn put(&self, object: &mut $crate::record::Object) {
                $($crate::record$(::$mode)?::put(object, $crate::key!($field), &self.$field);)*
            }

            fn keys() -> Vec<$crate::schema::Key> {
                let mut keys = Vec::new();
                $(keys.extend($crate::record$(::$mode)?::keys(
                    &$crate::schema::Notes {
                        name: $crate::key!($field),
                        doc: concat!($($meaning),*),
                        unit: stringify!($($unit)?),
                        each: concat!($($each)?),
                    },
                    std::marker::PhantomData::<$type>,
                ));)*
                keys
            }
        }

        impl $crate::schema::Shape for $name {
            const KIND: &str = "object";

            fn contents(path: &str, _: &$crate::schema::Notes) -> Vec<$crate::schema::Key> {
                let keys = <$name as $crate::record::Record>::keys().into_iter();
                keys.map(|key| key.within(path)).collect()
            }
        }

        impl $crate::record::serde::Serialize for $name {
            fn serialize<S>(&self, to: S) -> std::result::Result<S::Ok, S::Error>
            where
                S: $crate::record::serde::Serializer,
            {
                to.collect_map($crate::record::Record::to_object(self))
            }
        }

        impl<'de> $crate::record::serde::Deserialize<'de> for $name {
            fn deserialize<D>(from: D) -> std::result::Result<$name, D::Error>
            where
                D: $crate::record::serde::Deserializer<'de>,
            {
                $crate::record::deserialize(from)
            }
        }
    )*};
}

#[doc(hidden)]
pub fn deserialize<'de, R: Record, D: serde::Deserializer<'de>>(from: D) -> Result<R, D::Error> {
    R::take(&mut serde::Deserialize::deserialize(from)?).map_err(D::Error::custom)
}

/// Any string may arrive as null: the group's socket hides those that equal an ID of the volume.
#[doc(hidden)]
pub fn take<T: DeserializeOwned + Default>(object: &mut Object, key: &str) -> Decoded<T> {
    match object.remove(key) {
        None | Some(Value::Null) => Ok(T::default()),
        Some(value) => T::deserialize(value).map_err(|e| Error::custom(format!("{key}: {e}"))),
    }
}

#[doc(hidden)]
pub fn put<T: Serialize>(object: &mut Object, key: &str, value: &T) {
    object.insert(key.to_owned(), serde_json::to_value(value).expect("a field is plain data"));
}

#[doc(hidden)]
pub fn keys<T: Shape>(notes: &Notes, _: PhantomData<T>) -> Vec<Key> {
    [vec![Key::of::<T>(notes)], T::contents(notes.name, notes)].concat()
}

#[doc(hidden)]
pub mod optional {
    use super::{Decoded, DeserializeOwned, Key, Notes, Object, PhantomData, Serialize, Shape};

    pub fn take<T>(object: &mut Object, key: &str) -> Decoded<Option<T>>
    where
        T: DeserializeOwned + Default,
    {
        object.contains_key(key).then(|| super::take(object, key)).transpose()
    }

    pub fn put<T: Serialize>(object: &mut Object, key: &str, value: &Option<T>) {
        value.iter().for_each(|value| super::put(object, key, value));
    }

    pub fn keys<T: Shape>(notes: &Notes, _: PhantomData<Option<T>>) -> Vec<Key> {
        let key = Key { is_optional: true, ..Key::of::<T>(notes) };
        [vec![key], T::contents(notes.name, notes)].concat()
    }
}

#[doc(hidden)]
pub mod flatten {
    use super::{Decoded, Key, Notes, Object, PhantomData, Record};

    pub fn take<R: Record>(object: &mut Object, _: &str) -> Decoded<R> {
        R::take(object)
    }

    pub fn put<R: Record>(object: &mut Object, _: &str, record: &R) {
        record.put(object);
    }

    pub fn keys<R: Record>(_: &Notes, _: PhantomData<R>) -> Vec<Key> {
        R::keys()
    }
}
