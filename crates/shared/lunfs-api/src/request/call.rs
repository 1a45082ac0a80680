//! Ties a request to the type of its reply.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Request;

/// A request together with the type of its reply.
pub trait Call {
    /// The content of a successful response.
    type Reply: Serialize + DeserializeOwned;

    /// The request as it is sent.
    fn into_request(self) -> Request;
}

/// Any request, with its reply as it is on the wire.
impl Call for &Request {
    type Reply = serde_json::Value;

    fn into_request(self) -> Request {
        self.clone()
    }
}
