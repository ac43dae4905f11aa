//! Errors in `pipeline_stages`. The messages follow Promtail.

use skald_config::yaml;
use skald_gotext::TemplateError;
use skald_literals::units::ParseUnitError;
use skald_model::label_text::SelectorError;
use skald_regex::RegexError;

use super::MAX_DEPTH;

/// A pipeline does not compile.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PipelineError {
    // The structure of the pipeline.
    #[error("invalid {name} stage config: {error}")]
    InStage { name: String, error: Box<Self> },
    #[error("pipeline stage must be a map with the stage name as its only key")]
    NotAMap,
    #[error("pipeline stage must contain only one key")]
    NotOneKey,
    #[error("unknown stage type: {0}")]
    UnknownStage(String),
    #[error("match stages are nested deeper than {MAX_DEPTH} levels")]
    TooDeep,

    // Settings that several stages have.
    #[error(transparent)]
    Yaml(yaml::Error),
    #[error("{0} stage config cannot be empty")]
    EmptyConfig(&'static str),
    #[error("empty source")]
    EmptySource,
    #[error("invalid value for '{name}': {value:?}")]
    InvalidValue { name: &'static str, value: String },
    #[error("invalid label name: {0}")]
    InvalidLabelName(String),
    #[error("invalid max_wait_time: {0}")]
    InvalidMaxWait(ParseUnitError),
    #[error(transparent)]
    Template(TemplateError),

    // Parsing stages.
    #[error("expression is required")]
    MissingRegex,
    #[error("could not compile regular expression: {0}")]
    InvalidRegex(RegexError),
    #[error("logfmt mapping is required")]
    MissingLogfmtMapping,
    #[error("JMES expression is required")]
    MissingJmesExpression,
    #[error("could not compile JMES expression {text:?}: {reason}")]
    InvalidJmesExpression { text: String, reason: Box<jmespath::ErrorReason> },
    #[error("multiline stage: firstline is required")]
    MissingFirstLine,
    #[error("multiline stage first line regex compilation error: {0}")]
    InvalidFirstLine(RegexError),

    // Stages that change the entry.
    #[error("template source value is required")]
    MissingTemplateSource,
    #[error("output source value is required if output is specified")]
    MissingOutputSource,
    #[error("invalid value for static label {0}: expected a string")]
    InvalidStaticLabel(String),
    #[error("label, source or value config are required")]
    MissingTenant,
    #[error(
        "label, source and value are mutually exclusive: you should set source, value or label but not all"
    )]
    AmbiguousTenant,

    // `timestamp`
    #[error("timestamp source value is required if timestamp is specified")]
    MissingTimestampSource,
    #[error("timestamp format is required")]
    MissingTimestampFormat,
    #[error("invalid location specified: {0}")]
    InvalidLocation(String),
    #[error("invalid action on failure: {0}; use skip or fudge")]
    InvalidActionOnFailure(String),

    // `drop`
    #[error(
        "drop stage config must contain at least one of `source`, `expression`, `older_than` or `longer_than`"
    )]
    NoDropCriteria,
    #[error("drop stage: `value` and `expression` cannot be used together")]
    DropValueWithExpression,
    #[error("drop stage: `value` requires `source`")]
    DropValueWithoutSource,
    #[error("drop stage regex compilation error: {0}")]
    InvalidDropRegex(RegexError),
    #[error("drop stage: invalid `older_than`: {0}")]
    InvalidOlderThan(ParseUnitError),
    #[error("drop stage: invalid `longer_than`: {0}")]
    InvalidLongerThan(skald_config::units::ParseError),

    // `limit` and `sampling`
    #[error("limit stage failed to parse rate or burst: both must be greater than 0")]
    InvalidRateLimit,
    #[error("limit stage: `by_label_name` can only be used with `drop`")]
    LimitByLabelWithoutDrop,
    #[error("sampling stage failed to parse rate: it must be between 0.0 and 1.0")]
    InvalidSamplingRate,

    // `match`
    #[error("selector statement required for match stage")]
    MissingSelector,
    #[error("invalid selector syntax for match stage: {0}")]
    InvalidSelector(#[from] MatchSelectorError),
    #[error("match stage action should be 'keep' or 'drop'")]
    InvalidMatchAction,
    #[error("match stage configured to drop entries cannot contains stages")]
    DropWithNestedStages,
    #[error("match stage requires at least one additional stage to be defined in '- stages'")]
    MissingNestedStages,

    // `metrics`
    #[error("empty metric stage configuration")]
    NoMetrics,
    #[error("metric type {0:?} must be one of 'counter', 'gauge' or 'histogram'")]
    InvalidMetricType(String),
    #[error("action {action:?} is not valid for metric {metric}")]
    InvalidMetricAction { metric: String, action: String },
    #[error("metric {0}: `match_all` cannot be combined with `value`")]
    MatchAllWithValue(String),
    #[error("metric {0}: `count_entry_bytes` requires `match_all` and action `add`")]
    InvalidCountEntryBytes(String),
    #[error("metric {metric}: invalid max_idle_duration: {error}")]
    InvalidMaxIdle { metric: String, error: ParseUnitError },

    // `geoip`
    #[error("db path cannot be empty")]
    MissingGeoipDatabase,
    #[error("source cannot be empty")]
    MissingGeoipSource,
    #[error("db_type {0:?} must be one of city, country or asn")]
    InvalidGeoipType(String),
    #[error("failed to open GeoIP database {path}: {error}")]
    GeoipDatabase { path: String, error: Box<maxminddb::MaxMindDbError> },
}

/// The `selector` of a `match` stage does not parse.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MatchSelectorError {
    /// Holds the selector, which has no closing brace.
    #[error("{0}")]
    Unclosed(String),
    #[error(transparent)]
    Matchers(SelectorError),
    #[error("unexpected {0:?}")]
    Unexpected(String),
    #[error("unexpected {0:?}; only line filters may follow the stream selector")]
    UnknownOperator(String),
    #[error("expected a double-quoted string after {0}")]
    MissingString(String),
    #[error("invalid string literal {0}")]
    InvalidString(String),
    #[error(transparent)]
    Regex(#[from] RegexError),
}
