//! The list of tools.
//!
//! A tool is the struct of its arguments. The doc comments of the struct and its fields are what a model reads in every
//! conversation, so keep them short.

mod compare;
mod context;
mod count;
mod diagnose;
mod errors;
mod overview;
mod patterns;
mod runs;
mod search;
mod status;

use std::ops::RangeInclusive;
use std::sync::LazyLock;

use futures::future::BoxFuture;
use rmcp::model::{JsonObject, ToolAnnotations};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::Api;
use crate::error::{Error, Result};
use crate::response::Response;

pub(crate) static TOOLS: LazyLock<Vec<RegisteredTool>> = LazyLock::new(|| {
    vec![
        RegisteredTool::new::<overview::Overview>("overview"),
        RegisteredTool::new::<search::Search>("search"),
        RegisteredTool::new::<context::Context>("context"),
        RegisteredTool::new::<count::Count>("count"),
        RegisteredTool::new::<errors::Errors>("errors"),
        RegisteredTool::new::<patterns::Patterns>("patterns"),
        RegisteredTool::new::<compare::Compare>("compare"),
        RegisteredTool::new::<runs::Runs>("runs"),
        RegisteredTool::new::<diagnose::DiagnoseRun>("diagnose_run"),
        RegisteredTool::new::<status::Status>("status"),
    ]
});

trait Tool: DeserializeOwned + JsonSchema + Send + 'static {
    fn run(self, api: &Api<'_>) -> impl Future<Output = Result<Response>> + Send;
}

pub(crate) struct RegisteredTool {
    pub(crate) definition: rmcp::model::Tool,
    run: for<'a> fn(&'a Api<'a>, Value) -> BoxFuture<'a, Result<Response>>,
}

impl RegisteredTool {
    fn new<T: Tool>(name: &'static str) -> Self {
        let mut settings = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(simplify));
        settings.inline_subschemas = true;
        settings.meta_schema = None;
        let mut schema = settings.into_generator().into_root_schema_for::<T>();

        let description = schema.remove("description").unwrap_or_default();
        let description = description.as_str().unwrap_or_default().replace('\n', " ");
        let definition = rmcp::model::Tool::new(name, description, schema.ensure_object().clone())
            .with_annotations(ToolAnnotations::new().read_only(true).open_world(false));
        Self { definition, run: parse_and_run::<T> }
    }

    pub(crate) async fn call(&self, api: &Api<'_>, mut arguments: JsonObject) -> Result<Response> {
        // Treat null and empty arguments as absent, because some models send them for every unused argument.
        arguments.retain(|_, value| !value.is_null() && *value != "");
        self.check_arguments(&arguments)?;
        (self.run)(api, arguments.into()).await
    }

    /// Checks names and types. Serde ignores unknown fields beside flattened ones, and its errors name no field.
    fn check_arguments(&self, arguments: &JsonObject) -> Result<()> {
        let properties =
            self.definition.input_schema["properties"].as_object().expect("arguments are a struct");
        for (name, value) in arguments {
            let Some(property) = properties.get(name) else {
                let known: Vec<_> = properties.keys().map(String::as_str).collect();
                return Err(Error::argument(name, format!("it is unknown; expected {}", known.join(", "))));
            };

            let expected = match property["type"].as_str() {
                Some("string") if !value.is_string() => "a string",
                Some("integer") if !value.is_u64() => "a whole number that is not negative",
                Some("array") if !value.is_array() => "an array of strings",
                _ => continue,
            };
            return Err(Error::argument(name, format!("expected {expected}")));
        }
        Ok(())
    }
}

fn parse_and_run<'a, T: Tool>(api: &'a Api<'a>, arguments: Value) -> BoxFuture<'a, Result<Response>> {
    Box::pin(async move {
        let tool: T = serde_json::from_value(arguments).map_err(Error::Arguments)?;
        tool.run(api).await
    })
}

/// Removes the schema keywords that cost tokens without helping a model. Also reduces a list of types such as
/// `["string", "null"]` to its first, because some model providers reject such lists.
fn simplify(schema: &mut Schema) {
    for keyword in ["title", "format", "minimum", "default"] {
        schema.remove(keyword);
    }
    if let Some(first_type) = schema.pointer("/type/0").cloned() {
        schema.insert("type".to_owned(), first_type);
    }
}

/// Returns the numeric argument `name` if it is within `bounds`.
pub(crate) fn bounded(name: &str, value: usize, bounds: RangeInclusive<usize>) -> Result<usize> {
    if !bounds.contains(&value) {
        return Err(Error::argument(name, format!("expected {} to {}", bounds.start(), bounds.end())));
    }
    Ok(value)
}
