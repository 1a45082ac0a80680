//! Enums that are strings on the wire.

/// Declares an enum with the name of each variant. A name of a later version becomes `Other`, and
/// is encoded as it came.
macro_rules! names {
    (
        $(#[doc = $doc:literal])*
        pub enum $name:ident { $($(#[doc = $meaning:literal])* $variant:ident = $text:literal,)* }
    ) => {
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[doc = $meaning])* $variant,)*
            /// A name that this version does not know; empty if none was given.
            Other(String),
        }

        impl $name {
            /// The names that this version knows.
            pub const NAMES: &[&str] = &[$($text),*];

            /// The name on the wire.
            pub fn as_str(&self) -> &str {
                match self {
                    $($name::$variant => $text,)*
                    $name::Other(text) => text,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> $name {
                match text {
                    $($text => $name::$variant,)*
                    _ => $name::Other(text.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> $name {
                $name::Other(String::new())
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<$name, D::Error> {
                <String as serde::Deserialize>::deserialize(from).map(|text| text.as_str().into())
            }
        }

        impl $crate::schema::Shape for $name {
            const KIND: &str = "string";
        }
    };
}
pub(crate) use names;
