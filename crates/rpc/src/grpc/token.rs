//! The token with which a member of the cluster authenticates its calls.

use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The gRPC metadata key that holds the caller's token.
pub const TOKEN_KEY: &str = "skald-cluster-token";

/// Client interceptor that adds the token to each call.
#[derive(Clone, Debug, Default)]
pub(super) struct AttachToken(Option<MetadataValue<Ascii>>);

impl AttachToken {
    /// A token that is not a valid metadata value is omitted, so a server that requires one rejects the calls.
    pub(super) fn new(token: Option<&str>) -> Self {
        let mut value: Option<MetadataValue<Ascii>> = token.and_then(|token| token.parse().ok());
        if let Some(value) = &mut value {
            // Hides the token from `Debug`.
            value.set_sensitive(true);
        }
        Self(value)
    }
}

impl Interceptor for AttachToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert(TOKEN_KEY, token.clone());
        }
        Ok(request)
    }
}
