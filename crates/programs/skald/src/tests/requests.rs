//! Derives requests from the OpenAPI description.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

pub(super) const SELECTOR: &str = r#"{job="j"}"#;
/// The parameters that hold LogQL, and may be longer than a URL.
const QUERIES: [&str; 3] = ["query", "match[]", "baseline"];
const LONG_TEXTS: [&str; 5] = ["regexp", "text", "group", "left", "next"];
/// Stands in for a maximum that a tenant limit sets.
const DEFAULT_MAXIMUM: u64 = 5000;

/// A method and a path.
pub(super) struct Operation {
    method: String,
    pub(super) path: String,
    pub(super) access: String,
    parameters: Vec<Value>,
}

#[derive(Clone)]
pub(super) struct Request {
    method: String,
    path: String,
    has_form: bool,
    /// A JSON body.
    message: Option<String>,
    /// By location (`query`, `path` or `header`) and name.
    values: BTreeMap<(String, String), String>,
}

pub(super) fn operations() -> Vec<Operation> {
    let openapi: Value =
        skald_config::yaml::from_str(include_str!("../../../../../docs/openapi.yaml")).unwrap();
    let resolve = |value: &Value| {
        value["$ref"].as_str().map_or(value, |path| openapi.pointer(&path[1..]).unwrap()).clone()
    };

    let mut operations = Vec::new();
    for (path, item) in openapi["paths"].as_object().unwrap() {
        for method in ["get", "post", "put", "delete"] {
            let Some(access) = item[method]["x-access"].as_str() else { continue };
            // A form has the same handler as a URL, and allows longer values. Signing in needs a provider.
            if (method == "get" && item["post"]["x-access"] == "read") || path.starts_with("/auth/") {
                continue;
            }

            let lists = [item, &item[method]].map(|owner| owner["parameters"].as_array());
            let parameters = lists.into_iter().flatten().flatten().map(resolve).collect();
            operations.push(Operation {
                method: method.to_uppercase(),
                path: path.clone(),
                access: access.to_owned(),
                parameters,
            });
        }
    }
    operations
}

impl Operation {
    pub(super) fn is_audited(&self) -> bool {
        !["open", "metrics", "authenticated", "write"].contains(&self.access.as_str())
            && !self.path.ends_with("/buildinfo")
            && !self.path.starts_with("/api/v1/status")
    }

    /// Returns the name of each parameter with a request in which it is too long.
    pub(super) fn oversized(&self) -> Vec<(&str, Request)> {
        let base = self.base("empty");
        let mut requests = Vec::new();
        for parameter in self.parameters.iter().filter(|parameter| parameter["in"] != "header") {
            let name = name(parameter);
            if !QUERIES.contains(&name) && !LONG_TEXTS.contains(&name) {
                requests.push((name, base.with(parameter, "9".repeat(17_000))));
            } else if base.has_form {
                requests.push((name, base.with(parameter, "x".repeat(140_000))));
            }
        }
        requests
    }

    /// Returns requests that are within the bounds. All counts are at their maximum, and one other parameter is large.
    pub(super) fn largest(&self, tenants: &[&str]) -> Vec<Request> {
        if self.path == "/ingester/shutdown" {
            return Vec::new();
        }

        let mut requests = Vec::new();
        for tenant in tenants {
            let base = self.base(tenant);
            // Only the queries are tried on every shape of data, which keeps the test short.
            let is_tried = |parameter: &&Value| *tenant == tenants[0] || QUERIES.contains(&name(parameter));
            for parameter in self.parameters.iter().filter(is_tried) {
                let values = large_values(parameter, if base.has_form { 110_000 } else { 50_000 });
                requests.extend(values.into_iter().map(|value| base.with(parameter, value)));
            }
            requests.push(base);
        }

        if self.path.ends_with("/format_query") {
            let nested = format!(
                "{}rate({SELECTOR}{}[1m]){}",
                "sum(".repeat(590),
                "|a=1".repeat(31_000),
                ")".repeat(590)
            );
            requests.push(requests[0].with(&serde_json::json!({"in": "query", "name": "query"}), nested));
        }
        if self.path.ends_with("/query_range") {
            let accept = serde_json::json!({"in": "header", "name": "Accept"});
            let parquet = requests
                .clone()
                .into_iter()
                .map(|request| request.with(&accept, "application/vnd.apache.parquet".to_owned()));
            requests.extend(parquet);
        }
        requests
    }

    /// Returns a request that has `query` wherever the route takes one, and all counts at their maximum.
    pub(super) fn reading(&self, tenant: &str, query: &str) -> Request {
        let mut request = self.base(tenant);
        for parameter in &self.parameters {
            match name(parameter) {
                "query" | "match[]" | "text" => request = request.with(parameter, query.to_owned()),
                "group_by" => request = request.with(parameter, "category".to_owned()),
                // A comparison reads more if its sides have different queries.
                "baseline" => request = request.with(parameter, format!("{query} != `ERROR`")),
                _ => {}
            }
        }
        request
    }

    fn base(&self, tenant: &str) -> Request {
        let has_form = self.method == "POST" && ["read", "delete"].contains(&self.access.as_str());
        let mut request = Request {
            method: self.method.clone(),
            path: self.path.clone(),
            has_form,
            message: None,
            values: BTreeMap::new(),
        };
        request.values.insert(("header".to_owned(), "X-Scope-OrgID".to_owned()), tenant.to_owned());

        for parameter in &self.parameters {
            let schema = &parameter["schema"];
            let value = match name(parameter) {
                "query" | "match[]" => SELECTOR.to_owned(),
                "run" => "r1".to_owned(),
                _ if parameter["in"] == "path" => "app".to_owned(),
                _ if schema["type"] == "integer" => {
                    schema["maximum"].as_u64().unwrap_or(DEFAULT_MAXIMUM).to_string()
                }
                _ => continue,
            };
            request = request.with(parameter, value);
        }
        request
    }
}

fn name(parameter: &Value) -> &str {
    parameter["name"].as_str().unwrap()
}

/// Returns values that make the work or the result large. A query gets about `query_bytes`.
fn large_values(parameter: &Value, query_bytes: usize) -> Vec<String> {
    let schema = &parameter["schema"];
    let padding = "x".repeat(query_bytes);
    match name(parameter) {
        name if QUERIES.contains(&name) => vec![
            format!(r#"{{job="j", other!="{padding}"}}"#),
            format!("{SELECTOR} | logfmt"),
            format!("{SELECTOR} | logfmt | drop job"),
            format!("count_over_time({SELECTOR} | logfmt [1h])"),
        ],
        name if LONG_TEXTS.contains(&name) && parameter["in"] == "query" => vec![padding],
        "since" => vec!["80d".to_owned()],
        "step" => vec!["0.33".to_owned()],
        "targetLabels" => vec![(0..100).map(|index| format!("l{index}")).collect::<Vec<_>>().join(",")],
        _ if parameter["in"] == "header" => Vec::new(),
        _ if schema["type"] == "integer" => vec![u32::MAX.to_string()],
        _ => match schema["enum"].as_array() {
            Some(choices) => choices.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            None => vec!["x".repeat(16_000)],
        },
    }
}

impl Request {
    /// Returns a message of the Model Context Protocol.
    pub(super) fn mcp(tenant: &str, method: &str, params: &Value) -> Self {
        let headers = [
            ("X-Scope-OrgID", tenant),
            ("Content-Type", "application/json"),
            ("Accept", "application/json, text/event-stream"),
        ];
        Self {
            method: "POST".to_owned(),
            path: "/mcp".to_owned(),
            has_form: false,
            message: Some(
                serde_json::json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
                    .to_string(),
            ),
            values: headers
                .map(|(name, value)| (("header".to_owned(), name.to_owned()), value.to_owned()))
                .into(),
        }
    }

    fn with(&self, parameter: &Value, value: String) -> Self {
        let mut request = self.clone();
        request
            .values
            .insert((parameter["in"].as_str().unwrap().to_owned(), name(parameter).to_owned()), value);
        request
    }

    pub(super) fn to_http(&self, base_url: &str, id: Ipv4Addr) -> ureq::http::Request<String> {
        let mut builder = ureq::http::Request::builder()
            .method(self.method.as_str())
            .header("X-Forwarded-For", id.to_string());
        let mut url = format!("{base_url}{}", self.path);
        let mut pairs = Vec::new();
        for ((location, name), value) in &self.values {
            match location.as_str() {
                "header" => builder = builder.header(name, value),
                "path" => url = url.replace(&format!("{{{name}}}"), value),
                _ => pairs.push(format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))),
            }
        }

        if self.has_form {
            builder
                .uri(url)
                .header("Content-Type", "application/x-www-form-urlencoded")
                .body(pairs.join("&"))
                .unwrap()
        } else {
            builder
                .uri(format!("{url}?{}", pairs.join("&")))
                .body(self.message.clone().unwrap_or_default())
                .unwrap()
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)?;
        self.values.iter().try_for_each(|((_, name), value)| write!(f, " {name}={value:.30}"))
    }
}
