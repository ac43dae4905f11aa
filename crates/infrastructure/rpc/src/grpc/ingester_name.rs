//! Interceptors that verify that a call reaches the intended ingester.
//!
//! Ingesters may swap addresses when they restart. Without this check, a caller with an outdated member list
//! would attribute a response to the wrong replica.

use skald_model::Error;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::error::to_status;

/// The gRPC metadata key that holds the name of the intended ingester.
const INGESTER_NAME_KEY: &str = "skald-ingester";

/// Client interceptor that adds the ingester's name to each call.
#[derive(Clone, Debug, Default)]
pub(super) struct AttachIngesterName(Option<MetadataValue<Ascii>>);

impl AttachIngesterName {
    /// A name that is not a valid metadata value is omitted, which disables the check.
    pub(super) fn new(name: &str) -> Self {
        Self(name.parse().ok())
    }
}

impl Interceptor for AttachIngesterName {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(name) = &self.0 {
            request.metadata_mut().insert(INGESTER_NAME_KEY, name.clone());
        }
        Ok(request)
    }
}

/// Server interceptor that rejects calls addressed to a different ingester.
#[derive(Clone, Debug)]
pub(super) struct VerifyIngesterName(pub(super) String);

impl Interceptor for VerifyIngesterName {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let requested = request.metadata().get(INGESTER_NAME_KEY).and_then(|name| name.to_str().ok());
        match requested {
            Some(name) if !self.0.is_empty() && name != self.0 => {
                Err(to_status(Error::unavailable(format!("this is ingester {}, not {name}", self.0))))
            }
            _ => Ok(request),
        }
    }
}
