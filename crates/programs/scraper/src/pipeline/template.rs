//! The `template` stage, and Go template evaluation over the extracted map.

mod sprig;

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, bail};
use aws_lc_rs::digest;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_gotext::Parameter::Text;
use skald_gotext::{
    Arguments, Budget, Call, Function, FunctionResult, Functions, Host, Meter, Record, Template,
    TemplateError, Value as GoValue, functions,
};
use skald_logql::template::REGEX_FUNCTIONS;

use super::entry::{Entry, NameId, NameInterner, Value, ValueRef};
use super::stage::{Context, Flow, Stage, parse_config};

/// Template functions that are specific to Promtail.
///
/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
const PROMTAIL_FUNCTIONS: &[Function] = &[
    Function::new("Hash", 2, 2, &[Text], |_, args| Ok(salted_hash(&digest::SHA3_256, args))),
    Function::new("Sha2Hash", 2, 2, &[Text], |_, args| Ok(salted_hash(&digest::SHA256, args))),
];

const FUNCTIONS: Functions = Functions(&[
    functions::GO,
    functions::STRINGS,
    // The first definition of a name wins. This `default` accepts one argument, whereas LogQL's requires two.
    sprig::SPRIG,
    functions::SPRIG,
    REGEX_FUNCTIONS,
    PROMTAIL_FUNCTIONS,
    sprig::COLLECTIONS,
    sprig::TEXT,
    sprig::TIME,
]);

/// Resource limits for one template execution.
const BUDGET: Budget = Budget { steps: 1_000_000, depth: Budget::MAX_DEPTH, bytes: 16 << 20 };

/// Returns the hex-encoded hash of the salt (first argument) followed by the input (second argument).
fn salted_hash<'a>(algorithm: &'static digest::Algorithm, args: Arguments<'_, 'a>) -> GoValue<'a> {
    GoValue::text(sprig::hex_digest(algorithm, &[args.bytes(0), args.bytes(1)].concat()))
}

/// A compiled template of a `template` or `replace` stage.
pub(super) struct StageTemplate {
    template: Template,
    /// The keys that the template reads, or `None` if it may read arbitrary keys.
    fields: Option<Vec<(String, NameId)>>,
    names: NameInterner,
    /// The output, if the template has no actions.
    constant: Option<Vec<u8>>,
}

impl StageTemplate {
    pub(super) fn new(text: &str, names: &NameInterner) -> Result<Self> {
        let template = Template::parse("pipeline_template", text, FUNCTIONS)?;
        let fields = template
            .fields()
            .map(|fields| fields.iter().map(|field| (field.clone(), names.intern(field))).collect());
        let constant = (!text.contains("{{")).then(|| text.as_bytes().to_vec());
        Ok(Self { template, fields, names: names.clone(), constant })
    }

    /// Renders the template for an entry and appends the result to `out`. `value` is exposed as `.Value`.
    pub(super) fn execute(
        &self,
        entry: &Entry<'_>,
        value: Option<ValueRef<'_>>,
        out: &mut Vec<u8>,
    ) -> Result<(), TemplateError> {
        if let Some(text) = &self.constant {
            out.extend_from_slice(text);
            return Ok(());
        }

        let data = TemplateData { template: self, entry, value };
        let mut meter = Meter::new(BUDGET);
        self.template.execute(&GoValue::Record(&data), &SystemHost, &mut meter, out)
    }

    pub(super) fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.fields.as_ref()?.iter().map(|(_, name)| *name).collect())
    }

    /// Returns the ID of a key. Tries `fields` first, because interning takes a lock.
    #[inline]
    fn name_id(&self, key: &str) -> NameId {
        match self.fields.iter().flatten().find(|(field, _)| field == key) {
            Some((_, id)) => *id,
            None => self.names.intern(key),
        }
    }
}

/// The template's dot: the extracted map, plus `.Entry` (the line) and `.Value` (the value being replaced).
struct TemplateData<'d> {
    template: &'d StageTemplate,
    entry: &'d Entry<'d>,
    value: Option<ValueRef<'d>>,
}

impl fmt::Debug for TemplateData<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("extracted map")
    }
}

impl Record for TemplateData<'_> {
    fn field(&self, name: &str) -> Option<GoValue<'_>> {
        let value = match name {
            "Value" => self.value,
            "Entry" => Some(ValueRef::Text(self.entry.line())),
            name => self.entry.value(self.template.name_id(name)),
        };
        Some(value.map_or(GoValue::Nil, to_go_value))
    }

    fn fields(&self) -> BTreeMap<String, GoValue<'_>> {
        let names = self.entry.value_names().map(|name| self.template.names.resolve(name).to_string());

        let mut fields = BTreeMap::new();
        for name in names.chain(["Entry".to_owned(), "Value".to_owned()]) {
            if let Some(value) = self.field(&name)
                && !matches!(value, GoValue::Nil)
            {
                fields.insert(name, value);
            }
        }
        fields
    }

    fn type_name(&self) -> &'static str {
        "map[string]interface {}"
    }
}

/// Promtail passes every value to a template as a string, and omits nulls.
fn to_go_value(value: ValueRef<'_>) -> GoValue<'_> {
    match value {
        ValueRef::Null => GoValue::Nil,
        ValueRef::Bool(flag) => GoValue::text(if flag { "true" } else { "false" }),
        ValueRef::Number(number) => GoValue::text(number.to_string()),
        ValueRef::Text(text) => GoValue::bytes(text),
    }
}

/// A template host that provides only the system clock.
struct SystemHost;

impl Host for SystemHost {
    fn now(&self) -> i64 {
        skald_runtime::Clock::now(&skald_runtime::SystemClock)
    }

    fn call<'a>(
        &'a self,
        function: &'static str,
        _: &mut Call<'_>,
        _: Arguments<'_, 'a>,
    ) -> FunctionResult<'a> {
        Err(TemplateError::new(format!("function {function:?} not defined")))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TemplateConfig {
    source: String,
    template: String,
}

/// Sets a key of the extracted map to the output of a template. Empty output removes the key.
pub(super) struct TemplateStage {
    pub(super) source: NameId,
    template: StageTemplate,
    output: Vec<u8>,
    /// The key, until the first failure has been logged.
    unreported: Option<String>,
}

impl TemplateStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: TemplateConfig = parse_config(value)?;
        if config.source.is_empty() {
            bail!("template source value is required");
        }
        let template = StageTemplate::new(&config.template, names)?;
        Ok(Self {
            source: names.intern(&config.source),
            template,
            output: vec![],
            unreported: Some(config.source),
        })
    }
}

impl Stage for TemplateStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        self.output.clear();
        if self.template.execute(entry, entry.value(self.source), &mut self.output).is_err() {
            // The error could quote the value.
            if let Some(source) = self.unreported.take() {
                tracing::warn!(source, "a template stage has failed, and leaves such values unchanged");
            }
            return Flow::Next;
        }

        let value = (!self.output.is_empty()).then(|| Value::Text(entry.alloc(&self.output)));
        entry.set_value(self.source, value);
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.template.inputs()?.into_iter().chain([self.source]).collect())
    }
}
