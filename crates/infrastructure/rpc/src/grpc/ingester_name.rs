//! Interceptors that verify that a call reaches the intended ingester, with the intended write-ahead log (WAL).
//!
//! Ingesters may swap addresses when they restart, or return with an empty disk. Without this check, a caller with an outdated view
//! would attribute a response to the wrong replica, or take the response of an empty disk for a complete one.

use std::sync::Arc;

use skald_model::Error;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::error::to_status;

/// The gRPC metadata key that holds the name of the intended ingester.
const INGESTER_NAME_KEY: &str = "skald-ingester";
/// The gRPC metadata key that holds the incarnation in the caller's copy of that ingester's registration.
const INCARNATION_KEY: &str = "skald-incarnation";

/// Client interceptor that adds the ingester's name and incarnation to each call. One that is not a valid metadata value is omitted, which
/// disables its check.
#[derive(Clone, Debug)]
pub(super) struct AttachIngesterName {
    pub(super) name: String,
    pub(super) incarnation: String,
}

impl Interceptor for AttachIngesterName {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in [(INGESTER_NAME_KEY, &self.name), (INCARNATION_KEY, &self.incarnation)] {
            if !value.is_empty()
                && let Ok(value) = value.parse()
            {
                request.metadata_mut().insert(key, value);
            }
        }
        Ok(request)
    }
}

/// Server interceptor that rejects calls addressed to a different ingester, or to a WAL that this one does not have.
#[derive(Clone, Debug)]
pub(super) struct VerifyIngesterName {
    pub(super) name: String,
    pub(super) lineage: Arc<[String]>,
}

impl Interceptor for VerifyIngesterName {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let requested = |key| request.metadata().get(key).and_then(|value| value.to_str().ok());
        let own = &self.name;
        if let Some(name) = requested(INGESTER_NAME_KEY)
            && !own.is_empty()
            && name != own
        {
            return Err(to_status(Error::unavailable(format!("this is ingester {own}, not {name}"))));
        }
        if let Some(incarnation) = requested(INCARNATION_KEY)
            && !self.lineage.iter().any(|known| known == incarnation)
        {
            let message =
                format!("ingester {own} has returned without its write-ahead log, and is registering that");
            return Err(to_status(Error::unavailable(message)));
        }
        Ok(request)
    }
}
