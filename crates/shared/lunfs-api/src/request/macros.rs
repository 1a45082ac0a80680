//! Declares each request once: as a variant of `Request`, and as a type with its reply.

macro_rules! requests {
    ($(
        $(#[doc = $doc:literal])*
        $name:ident $({$(
            $(#[doc = $meaning:literal])* $(#[serde($serde:meta)])? $field:ident: $type:ty,
        )*})? -> $reply:ty,
    )*) => {
        /// A request to the daemon.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        // `remote` derives inherent functions, with which `wire.rs` implements the traits.
        #[serde(remote = "Self", tag = "op", rename_all = "snake_case")]
        pub enum Request {$(
            $(#[doc = $doc])*
            $name $({ $($(#[doc = $meaning])* $(#[serde($serde)])? $field: $type,)* })?,
        )*}

        /// The name of a request.
        #[derive(Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub(crate) enum Op {
            $($name,)*
            #[serde(other)]
            Unknown,
        }

        $(
            arguments! {
                $(#[doc = $doc])*
                $name $({ $($(#[doc = $meaning])* pub $field: $type,)* })?
            }

            impl Call for $name {
                type Reply = $reply;

                fn into_request(self) -> Request {
                    Request::$name $({ $($field: self.$field,)* })?
                }
            }
        )*
    };
}

macro_rules! arguments {
    ($(#[$doc:meta])* $name:ident) => { $(#[$doc])* pub struct $name; };
    ($(#[$doc:meta])* $name:ident $fields:tt) => { $(#[$doc])* pub struct $name $fields };
}

pub(super) use {arguments, requests};
