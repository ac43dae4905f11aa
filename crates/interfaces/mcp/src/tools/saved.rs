//! The tool `saved_searches`.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_logql::syntax::quote;

use super::Tool;
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Budget, Response, Share};

/// Lists the searches that the team has saved. Pass one's query to another tool to run it.
#[derive(Deserialize, JsonSchema)]
pub(super) struct SavedSearches {
    /// Size of the response. Default 4000.
    max_tokens: Option<usize>,
}

#[derive(Deserialize)]
struct Listing {
    searches: Vec<Search>,
}

#[derive(Deserialize)]
struct Search {
    name: String,
    query: String,
    from: String,
    to: String,
}

impl Tool for SavedSearches {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let mut response = Response::new(Budget::new(self.max_tokens)?);
        let Listing { searches } = api.json("/api/v1/searches", Form::default()).await?;

        let row = |Search { name, query, from, to }: &Search| format!("{} {from} {to} {query}", quote(name));
        let rows: Vec<_> = searches.iter().map(row).collect();
        response.note(format!("{} saved searches, as NAME FROM TO QUERY:", rows.len()));
        let shown = response.rows(&rows, Share::All);
        response.omitted(rows.len() - shown, "searches", "Raise max_tokens");
        Ok(response)
    }
}
