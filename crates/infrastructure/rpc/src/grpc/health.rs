//! gRPC client and server for reports.

use std::sync::Arc;

use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skald_model::{Error, Result};
use tonic::{Request, Response};

use super::error::to_status;
use super::proto::JsonDocument;
use super::proto::reporter_client::ReporterClient as Generated;
use super::proto::reporter_server::{self, ReporterServer};
use super::{Connection, Reply, request_with_deadline};
use crate::health::{Inquiry, Report, Reporter};

/// A gRPC client that asks a remote member for its report.
#[derive(Clone, Debug)]
pub struct ReporterClient(Connection);

impl ReporterClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        Self(connection)
    }
}

#[async_trait]
impl Reporter for ReporterClient {
    async fn report(&self, inquiry: &Inquiry) -> Result<Report> {
        let deadline = self.0.config.remote_timeout;
        let mut client = Generated::new(self.0.channel());
        let response = client.report(request_with_deadline(encode(inquiry), deadline));
        decode(self.0.call("report", deadline, response).await?.get_ref())
    }
}

pub(super) fn server(service: Arc<dyn Reporter>) -> ReporterServer<Adapter> {
    ReporterServer::new(Adapter(service))
}

pub(super) struct Adapter(Arc<dyn Reporter>);

#[async_trait]
impl reporter_server::Reporter for Adapter {
    async fn report(&self, request: Request<JsonDocument>) -> Reply<JsonDocument> {
        let inquiry = decode(request.get_ref()).map_err(to_status)?;
        let report = self.0.report(&inquiry).await.map_err(to_status)?;
        Ok(Response::new(encode(&report)))
    }
}

fn encode(value: &impl Serialize) -> JsonDocument {
    JsonDocument { json: serde_json::to_string(value).expect("inquiries and reports serialize to JSON") }
}

fn decode<T: DeserializeOwned>(document: &JsonDocument) -> Result<T> {
    serde_json::from_str(&document.json)
        .map_err(|error| Error::invalid(format!("invalid inquiry or report: {error}")))
}
