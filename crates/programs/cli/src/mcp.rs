//! `skald mcp`: serves the tools of the Model Context Protocol on standard input and output.

use std::io::IsTerminal as _;
use std::sync::Arc;

use async_trait::async_trait;
use skald_http_client::Error;
use skald_mcp::{Backend, BackendError, Reply, Server};
use skald_model::Timestamp;
use skald_runtime::{Clock as _, SystemClock, format_error_chain};
use url::Url;

use crate::connection::Connection;
use crate::http::{Client, RetryMode};
use crate::session::Session;

/// Arguments of `skald mcp`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Serves the assistant that started this process, until it closes standard input.
pub(crate) async fn run(session: Session) -> anyhow::Result<()> {
    if std::io::stdin().is_terminal() {
        session
            .reporter
            .info("waiting for an MCP client on stdin; add this command to your assistant's MCP servers");
    }
    Server::new(Arc::new(session.client)).serve_stdio().await
}

#[async_trait]
impl Backend for Client {
    async fn post_form(&self, path: &str, form: String) -> Result<Reply, BackendError> {
        match self.send_form(path, form, RetryMode::ExceptTimeouts).await {
            Ok(reply) => Ok(reply),
            Err(Error::Status { status, message, .. }) => Err(BackendError::Refused { status, message }),
            Err(error) => Err(BackendError::Unreachable(format_error_chain(&error))),
        }
    }

    fn now(&self) -> Timestamp {
        SystemClock.now()
    }

    fn ui_url(&self) -> Option<Url> {
        let address = self.url("");
        Url::parse(&format!("{}{}", address.origin().ascii_serialization(), address.path())).ok()
    }
}
