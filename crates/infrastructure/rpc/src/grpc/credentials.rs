//! The metadata with which a caller shows that it is a member of the cluster.

use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The gRPC metadata key that holds the caller's token.
pub const TOKEN_KEY: &str = "skald-cluster-token";
/// The gRPC metadata key that holds the ID of the caller's cluster.
pub const CLUSTER_ID_KEY: &str = "skald-cluster-id";

/// Client interceptor that adds the token and the cluster ID to each call.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    token: Option<MetadataValue<Ascii>>,
    cluster_id: Option<MetadataValue<Ascii>>,
}

impl Credentials {
    /// A token that is not a valid metadata value is omitted, so a server that requires one rejects the calls.
    pub(super) fn set_token(&mut self, token: Option<&str>) {
        self.token = token.and_then(|token| token.parse().ok());
        if let Some(value) = &mut self.token {
            // Hides the token from `Debug`.
            value.set_sensitive(true);
        }
    }

    pub(super) fn set_cluster_id(&mut self, id: Option<&str>) {
        self.cluster_id = id.and_then(|id| id.parse().ok());
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in [(TOKEN_KEY, &self.token), (CLUSTER_ID_KEY, &self.cluster_id)] {
            if let Some(value) = value {
                request.metadata_mut().insert(key, value.clone());
            }
        }
        Ok(request)
    }
}
