//! Alert label and annotation templates: Go's `text/template` with Prometheus' functions.
//!
//! Expansion does no I/O. If a template needs a query result that is missing, [`TemplateData::expand`]
//! returns the query. The caller runs it and expands the template again.

mod functions;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use skald_gotext::{
    Arguments, Budget, Call, FunctionResult, Host, Meter, Record, Template, TemplateError, Value,
};
use skald_model::{Labels, Timestamp};

use functions::{FUNCTIONS, QUERY, SAMPLES};

/// Resource limits for one template expansion.
const BUDGET: Budget = Budget { steps: 1 << 20, depth: 50, bytes: 1 << 20 };

const MAX_QUERIES_PER_TEMPLATE: usize = 20;

/// Prepended to every template to define Prometheus' standard variables.
const PRELUDE: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}{{$value := .Value}}";

/// A label or annotation whose value is a template.
#[derive(Clone, Debug)]
pub(crate) struct NamedTemplate {
    pub(crate) name: String,
    text: TemplateText,
}

#[derive(Clone, Debug)]
enum TemplateText {
    /// A literal without template actions.
    Plain(String),
    Template(Box<Template>),
}

impl NamedTemplate {
    /// Parses `text`, the value of the label or annotation `name` in the rule `alert`.
    ///
    /// # Errors
    /// Returns the parse error, worded as in Go's `text/template`.
    pub(crate) fn parse(alert: &str, name: &str, text: &str) -> Result<Self, TemplateError> {
        let text = if text.contains("{{") {
            let template =
                Template::parse(&format!("__alert_{alert}"), &format!("{PRELUDE}{text}"), FUNCTIONS)?;
            TemplateText::Template(Box::new(template))
        } else {
            TemplateText::Plain(text.to_owned())
        };
        Ok(Self { name: name.to_owned(), text })
    }
}

/// The ruler's `external_labels` and `external_url`, which all templates can access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExternalConfig {
    /// Labels added to outgoing alerts.
    pub(crate) labels: BTreeMap<String, String>,
    /// Base URL of Grafana or Skald's web UI, without credentials.
    pub(crate) url: String,
}

impl ExternalConfig {
    /// Removes the user information, query and fragment from `url`, because every tenant can read it.
    ///
    /// The URL is not parsed, so that it keeps its spelling and may be relative.
    pub(crate) fn new(labels: BTreeMap<String, String>, url: &str) -> Self {
        let (scheme, rest) = url.split_at(scheme_len(url));
        let authority_len = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, rest) = rest.split_at(authority_len);

        // A later `@` may end a password with an unescaped `/`, `?` or `#`, so no part is safe to show.
        if rest.contains('@') {
            tracing::warn!("ignoring external_url, which has an @ after its host; percent-encode it");
            return Self { labels, url: String::new() };
        }

        let host = authority.rsplit('@').next().unwrap_or_default();
        let path = rest.split(['?', '#']).next().unwrap_or_default();
        Self { labels, url: format!("{scheme}{host}{path}") }
    }

    /// Returns the URL's path without a trailing slash.
    fn path_prefix(&self) -> &str {
        let Some((_, rest)) = self.url.split_once("://") else { return "" };
        let path_start = rest.find('/').unwrap_or(rest.len());
        rest[path_start..].trim_end_matches('/')
    }
}

/// Returns the length of a prefix such as `https://`, or 0 if `url` has none.
fn scheme_len(url: &str) -> usize {
    match url.split_once("://") {
        Some((scheme, _)) if scheme.chars().all(char::is_alphanumeric) => scheme.len() + "://".len(),
        _ => 0,
    }
}

/// A query issued by a template function.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TemplateQuery {
    /// An instant metric query, from `query`.
    Metric(String),
    /// The given number of recent log lines that match the alert, from `samples`.
    Lines(usize),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum QueryResult {
    Samples(Arc<[TemplateSample]>),
    Lines(Arc<[String]>),
    Failed(Arc<str>),
}

/// The query results fetched so far for one expansion.
pub(crate) type QueryResults = HashMap<TemplateQuery, QueryResult>;

/// The data that an alert's templates are executed against.
#[derive(Debug)]
pub(crate) struct TemplateData<'d> {
    /// The labels of the series that triggered the alert.
    pub(crate) labels: TemplateLabels,
    /// The value of the series.
    pub(crate) value: f64,
    pub(crate) external: &'d ExternalConfig,
    pub(crate) now: Timestamp,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expansion {
    /// The expanded text, or an error message if execution failed.
    Text(String),
    /// The template must be expanded again with the results of these queries.
    NeedsQueries(Vec<TemplateQuery>),
}

impl TemplateData<'_> {
    /// Expands `template` with the query results that are available.
    pub(crate) fn expand(&self, template: &NamedTemplate, results: &QueryResults) -> Expansion {
        let template = match &template.text {
            TemplateText::Plain(text) => return Expansion::Text(text.clone()),
            TemplateText::Template(template) => template,
        };

        let host = AlertHost { data: self, results, missing: RefCell::default() };
        let mut meter = Meter::new(BUDGET);
        let mut out = vec![];
        let result = template.execute(&Value::Record(self), &host, &mut meter, &mut out);

        let missing = host.missing.into_inner();
        if !missing.is_empty() && results.len() < MAX_QUERIES_PER_TEMPLATE {
            return Expansion::NeedsQueries(missing);
        }
        Expansion::Text(match result {
            Ok(()) => String::from_utf8_lossy_owned(out),
            Err(error) => format!("<error expanding template: error executing template: {error}>"),
        })
    }
}

impl Record for TemplateData<'_> {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "Labels" => Some(Value::Record(&self.labels)),
            "ExternalLabels" => Some(Value::Record(self.external)),
            "ExternalURL" => Some(Value::text(&self.external.url)),
            "Value" => Some(Value::Float(self.value)),
            _ => None,
        }
    }

    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        let names = ["Labels", "ExternalLabels", "ExternalURL", "Value"];
        names.into_iter().filter_map(|name| Some((name.to_owned(), self.field(name)?))).collect()
    }

    fn type_name(&self) -> &'static str {
        "struct { Labels map[string]string; ExternalLabels map[string]string; ExternalURL string; Value interface {} }"
    }
}

/// Exposes labels to templates as a map in which a missing label is the empty string.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TemplateLabels(pub(crate) Labels);

impl Record for TemplateLabels {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(Value::text(self.0.get(name).unwrap_or_default()))
    }

    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        self.0.iter().map(|(name, value)| (name.to_owned(), Value::text(value))).collect()
    }

    fn type_name(&self) -> &'static str {
        "map[string]string"
    }
}

impl Record for ExternalConfig {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(Value::text(self.labels.get(name).map_or("", String::as_str)))
    }

    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        self.labels.iter().map(|(name, value)| (name.clone(), Value::text(value))).collect()
    }

    fn type_name(&self) -> &'static str {
        "map[string]string"
    }
}

/// One sample of a `query` result, as exposed to templates.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TemplateSample {
    pub(crate) labels: TemplateLabels,
    pub(crate) value: f64,
}

impl Record for TemplateSample {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        match name {
            "Labels" => Some(Value::Record(&self.labels)),
            "Value" => Some(Value::Float(self.value)),
            _ => None,
        }
    }

    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        [("Labels".to_owned(), Value::Record(&self.labels)), ("Value".to_owned(), Value::Float(self.value))]
            .into()
    }

    fn type_name(&self) -> &'static str {
        "*template.sample"
    }
}

/// Implements the template functions that need ruler state or query results.
struct AlertHost<'e> {
    data: &'e TemplateData<'e>,
    results: &'e QueryResults,
    /// Queries that the template issued but that have no result yet.
    missing: RefCell<Vec<TemplateQuery>>,
}

impl Host for AlertHost<'_> {
    fn now(&self) -> i64 {
        self.data.now
    }

    fn call<'a>(
        &'a self,
        function: &'static str,
        call: &mut Call<'_>,
        args: Arguments<'_, 'a>,
    ) -> FunctionResult<'a> {
        let query = match function {
            QUERY => TemplateQuery::Metric(args.text(0).to_owned()),
            SAMPLES => TemplateQuery::Lines(usize::try_from(args.int(0)).unwrap_or_default()),
            functions::EXTERNAL_URL => return Ok(Value::text(&self.data.external.url)),
            functions::PATH_PREFIX => return Ok(Value::text(self.data.external.path_prefix())),
            _ => return Err(TemplateError::new(format!("function \"{function}\" not defined"))),
        };

        match self.results.get(&query) {
            Some(QueryResult::Samples(samples)) => {
                call.charge_bytes(size_of_val(&samples[..]))?;
                Value::list(samples.iter().map(|sample| Value::Record(sample)))
            }
            Some(QueryResult::Lines(lines)) => Ok(Value::text(lines.join("\n"))),
            Some(QueryResult::Failed(error)) => Err(TemplateError::new(error.to_string())),
            None => {
                // The error aborts this expansion. It is shown only if the template may issue no more
                // queries.
                self.missing.borrow_mut().push(query);
                Err(TemplateError::new(format!(
                    "template exceeds the limit of {MAX_QUERIES_PER_TEMPLATE} queries"
                )))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn expand(text: &str, results: &QueryResults) -> Expansion {
        let template = NamedTemplate::parse("A", "a", text).unwrap();
        let external = ExternalConfig::new(
            [("cluster".to_owned(), "north".to_owned())].into(),
            "https://me:hunter2@grafana.example.com/sub?token=1",
        );
        let labels = TemplateLabels(Labels::from_pairs([("app", "x"), ("host", "h")]));
        let data = TemplateData { labels, value: 1234.5, external: &external, now: 0 };
        data.expand(&template, results)
    }

    #[track_caller]
    fn assert_expands(text: &str, expected: &str) {
        assert_eq!(expand(text, &QueryResults::new()), Expansion::Text(expected.into()), "{text}");
    }

    #[test]
    fn expands_labels_and_value() {
        assert_expands("plain", "plain");
        assert_expands("{{ $value }} {{ .Value | humanize }}", "1234.5 1.234k");
        assert_expands(
            "{{ $labels.app }}|{{ .Labels.none }}|{{ $labels }}|{{ len $labels }}",
            "x||map[app:x host:h]|2",
        );
        assert_expands("{{ range $k, $v := $labels }}{{ $k }}={{ $v }};{{ end }}", "app=x;host=h;");
        assert_expands("{{ with $labels.none }}x{{ else }}none{{ end }}", "none");
        assert_expands(
            "{{ externalURL }} {{ pathPrefix }} {{ $externalLabels.cluster }}",
            "https://grafana.example.com/sub /sub north",
        );
        assert_expands(
            "{{ if match \"^x$\" $labels.app }}{{ reReplaceAll \"(x)\" \"<$1>\" $labels.app }}{{ end }}",
            "<x>",
        );
    }

    #[test]
    fn removes_credentials_from_external_url() {
        assert_expands("{{ $externalURL }}", "https://grafana.example.com/sub");
        for (url, expected) in [
            ("", ""),
            ("/sub", "/sub"),
            ("https://Host", "https://Host"),
            ("http://me:p@ss@[::1]:3000/sub/", "http://[::1]:3000/sub/"),
            ("https://token@host?key=1", "https://host"),
            ("https://host/sub#key", "https://host/sub"),
            ("me:pass@host/?next=http://other", "host/"),
            ("https://me:12/ss@host", ""),
        ] {
            assert_eq!(ExternalConfig::new(BTreeMap::new(), url).url, expected, "{url}");
        }
    }

    #[test]
    fn renders_errors_inline() {
        for text in
            ["{{ $labels.app.x }}", "{{ .Foo }}", "{{ humanize \"x\" }}", "{{ range 9999999999 }}{{ end }}"]
        {
            let Expansion::Text(output) = expand(text, &QueryResults::new()) else { panic!("{text}") };
            assert!(output.starts_with("<error expanding template: "), "{output}");
        }
    }

    #[test]
    fn requests_missing_query_results() {
        let text = "{{ with query \"up\" }}{{ . | first | value }} {{ . | first | label \"app\" }}{{ end }} {{ samples 2 }}";
        let mut results = QueryResults::new();
        let up = TemplateQuery::Metric("up".into());
        assert_eq!(expand(text, &results), Expansion::NeedsQueries(vec![up.clone()]));
        let labels = TemplateLabels(Labels::from_pairs([("app", "y")]));
        results.insert(up.clone(), QueryResult::Samples([TemplateSample { labels, value: 3.0 }].into()));
        assert_eq!(expand(text, &results), Expansion::NeedsQueries(vec![TemplateQuery::Lines(2)]));
        results.insert(TemplateQuery::Lines(2), QueryResult::Lines(["a".to_owned(), "b".to_owned()].into()));
        assert_eq!(expand(text, &results), Expansion::Text("3 y a\nb".into()));
        results.insert(up, QueryResult::Failed("down".into()));
        let Expansion::Text(output) = expand(text, &results) else { panic!() };
        assert!(output.contains("down"), "{output}");
    }
}
