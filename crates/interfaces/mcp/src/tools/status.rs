//! The tool `status`.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_model::health::Health;

use super::Tool;
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Budget, Response, Share};

/// Says what is wrong with the log server itself. Use it if tools fail or logs are missing.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Status {
    /// Size of the response. Default 4000.
    max_tokens: Option<usize>,
}

impl Tool for Status {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let mut response = Response::new(Budget::new(self.max_tokens)?);
        let health: Health = api.json("/api/v1/status", Form::default()).await?;

        // Findings quote senders and receivers, so they are rows and not notes.
        let rows: Vec<_> =
            health.to_string().lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
        response.all_rows(&rows, Share::All, "lines");
        Ok(response)
    }
}
