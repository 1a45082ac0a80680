//! Macros that declare on-disk structures. One declaration yields both the raw struct and the field
//! table that `tests/document.rs` compares with docs/reference/format.md.

/// A field of a structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// Its name in docs/reference/format.md.
    pub name: &'static str,
    /// Byte offset in the structure.
    pub offset: usize,
    /// Size in bytes.
    pub size: usize,
    /// Whether it must be zero.
    pub reserved: bool,
}

/// The field table of a structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Its name in docs/reference/format.md.
    pub structure: &'static str,
    /// Size in bytes.
    pub size: usize,
    /// Its fields in order; the header is one field named `header`.
    pub fields: &'static [Field],
}

/// Declares an on-disk structure and its `Layout`.
///
/// A field followed by `= zero` is reserved. All field types have alignment one.
macro_rules! raw {
    (
        $(#[$attribute:meta])*
        $name:ident, $layout:ident, $title:literal {
            $($field:ident: $type:ty $(= $zero:ident)?,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(
            zerocopy::FromBytes,
            zerocopy::IntoBytes,
            zerocopy::KnownLayout,
            zerocopy::Immutable,
            zerocopy::Unaligned,
        )]
        #[repr(C)]
        pub(crate) struct $name {
            $(pub(crate) $field: $type,)*
        }

        pub(crate) const $layout: $crate::schema::Layout = $crate::schema::Layout {
            structure: $title,
            size: size_of::<$name>(),
            fields: &[$($crate::schema::Field {
                name: stringify!($field),
                offset: std::mem::offset_of!($name, $field),
                size: size_of::<$type>(),
                reserved: {
                    const MARKERS: &[&str] = &[$(stringify!($zero))?];
                    !MARKERS.is_empty()
                },
            }),*],
        };
    };
}

/// Declares an enum that is stored as a number.
macro_rules! numbered {
    (
        $(#[$attribute:meta])*
        pub enum $name:ident, $field:literal {
            $($(#[$variant_attribute:meta])* $variant:ident = $number:literal,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
        pub enum $name {
            $($(#[$variant_attribute])* $variant = $number,)*
        }

        impl $name {
            /// The on-disk value.
            pub(crate) fn number(self) -> u8 {
                self as u8
            }

            /// Decodes the on-disk value.
            pub(crate) fn from_number(
                number: impl Into<u64>,
            ) -> Result<$name, $crate::error::DecodeError> {
                match number.into() {
                    $($number => Ok($name::$variant),)*
                    other => Err($crate::error::DecodeError::field($field, other)),
                }
            }
        }
    };
}

pub(crate) use {numbered, raw};
