//! Reads the settings from the source of the configuration structs.
//!
//! The first paragraph of a field's doc comment is its description. A paragraph that starts with `Default: ` replaces the
//! default value, and makes one row of a whole section. The paragraph `Only for tests.` leaves a setting out of the
//! reference. Other paragraphs are for developers.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Map, Value};
use skald_harness::workspace;
use syn::parse::{Parse, ParseStream};
use syn::{Attribute, Expr, ExprLit, Item, Lit, Meta, Token, Type};

/// The paragraph that marks a setting as undocumented, without its period.
const TESTS_ONLY: &str = "Only for tests";

/// A row of the reference. All fields but the dotted key are Markdown.
pub(super) struct Setting {
    pub(super) key: String,
    pub(super) default: String,
    pub(super) description: String,
}

/// The fields of all structs that derive `Deserialize`, by name. Many are named `Config`.
#[derive(Default)]
pub(super) struct Structs(HashMap<String, Vec<Vec<Field>>>);

struct Field {
    /// `None` if the field is flattened.
    key: Option<String>,
    type_name: String,
    /// Without their final periods.
    paragraphs: Vec<String>,
}

/// A struct, as it is written in the source.
struct Declaration {
    attributes: Vec<Attribute>,
    name: syn::Ident,
    fields: Vec<syn::Field>,
}

/// Parses the body of [`skald_config::with_defaults`].
impl Parse for Declaration {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let attributes = input.call(Attribute::parse_outer)?;
        input.parse::<syn::Visibility>()?;
        input.parse::<Token![struct]>()?;
        let name = input.parse()?;

        let body;
        syn::braced!(body in input);
        let mut fields = Vec::new();
        while !body.is_empty() {
            fields.push(body.call(syn::Field::parse_named)?);
            body.parse::<Token![,]>()?;
        }
        Ok(Self { attributes, name, fields })
    }
}

impl Structs {
    pub(super) fn add_directory(&mut self, directory: &Path) -> Result<()> {
        let mut paths =
            std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        paths.sort();
        for path in paths {
            // The collector has a configuration of its own, with similar sections.
            if path.is_dir() && !path.ends_with("collector") && !path.ends_with("scraper") {
                self.add_directory(&path)?;
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.add_source(&workspace::read(&path)?).with_context(|| path.display().to_string())?;
            }
        }
        Ok(())
    }

    pub(super) fn add_source(&mut self, source: &str) -> Result<()> {
        if !source.contains("Deserialize") {
            return Ok(());
        }
        for item in syn::parse_file(source)?.items {
            let declaration = match item {
                Item::Struct(item) => Declaration {
                    attributes: item.attrs,
                    name: item.ident,
                    fields: item.fields.into_iter().collect(),
                },
                Item::Macro(item)
                    if item.mac.path.segments.iter().any(|segment| segment.ident == "with_defaults") =>
                {
                    item.mac.parse_body()?
                }
                _ => continue,
            };
            if arguments(&declaration.attributes, "derive").iter().any(|name| name.ends_with("Deserialize")) {
                let fields = declaration.fields.iter().filter_map(Field::parse).collect();
                self.0.entry(declaration.name.to_string()).or_default().push(fields);
            }
        }
        Ok(())
    }

    /// Returns a setting for every key of `defaults` that is not only for tests, in the order of declaration. Fails if
    /// one has no description.
    pub(super) fn settings(&self, defaults: &Map<String, Value>) -> Result<Vec<Setting>> {
        let mut settings = Vec::new();
        self.add_section("Config", "", defaults.clone(), &mut settings)?;
        Ok(settings)
    }

    fn add_section(
        &self,
        type_name: &str,
        prefix: &str,
        mut defaults: Map<String, Value>,
        out: &mut Vec<Setting>,
    ) -> Result<()> {
        self.add_fields(type_name, prefix, &mut defaults, out)?;
        if let Some(key) = defaults.keys().next() {
            bail!("{prefix}{key} is not a field of {type_name}");
        }
        Ok(())
    }

    /// Adds the fields of a struct, and removes them from `defaults`.
    fn add_fields(
        &self,
        type_name: &str,
        prefix: &str,
        defaults: &mut Map<String, Value>,
        out: &mut Vec<Setting>,
    ) -> Result<()> {
        let fields = self
            .find(type_name, defaults)
            .with_context(|| format!("no {type_name} has the keys {prefix}*"))?;
        for field in fields {
            let default = field.paragraphs.iter().find_map(|paragraph| paragraph.strip_prefix("Default: "));
            let (key, value) = match &field.key {
                None if default.is_none() => {
                    self.add_fields(&field.type_name, prefix, defaults, out)?;
                    continue;
                }
                None => (prefix.trim_end_matches('.').to_owned(), Value::Object(std::mem::take(defaults))),
                Some(key) => (format!("{prefix}{key}"), defaults.remove(key).unwrap_or_default()),
            };
            if field.paragraphs.iter().any(|paragraph| paragraph == TESTS_ONLY) {
                continue;
            }

            let key = match value.as_object().filter(|section| !section.is_empty()) {
                Some(section) if default.is_none() => {
                    self.add_section(&field.type_name, &format!("{key}."), section.clone(), out)?;
                    continue;
                }
                Some(_) => format!("{key}.*"),
                None => key,
            };
            let description = field.paragraphs.first().cloned().unwrap_or_default();
            ensure!(!description.is_empty(), "{key} has no doc comment");
            out.push(Setting {
                key,
                default: default.map_or_else(|| format_value(&value), str::to_owned),
                description,
            });
        }
        Ok(())
    }

    /// Returns the largest struct of this name whose keys all occur in `defaults`.
    fn find(&self, type_name: &str, defaults: &Map<String, Value>) -> Option<&Vec<Field>> {
        // This wrapper only converts units.
        let type_name = if type_name == "LimitsSection" { "Limits" } else { type_name };
        let candidates = self.0.get(type_name)?.iter();
        candidates
            .filter(|fields| fields.iter().flat_map(|field| &field.key).all(|key| defaults.contains_key(key)))
            .max_by_key(|fields| fields.len())
    }
}

impl Field {
    /// Returns `None` for a field that is not a setting.
    fn parse(field: &syn::Field) -> Option<Self> {
        let mut key = Some(field.ident.as_ref()?.to_string());
        for argument in arguments(&field.attrs, "serde") {
            match argument.as_str() {
                "skip" | "skip_serializing" => return None,
                "flatten" => key = None,
                _ => key = argument.strip_prefix("rename=").map(str::to_owned).or(key),
            }
        }

        let Type::Path(path) = &field.ty else { return None };
        let lines: Vec<_> = field.attrs.iter().filter_map(doc_line).collect();
        let paragraphs =
            lines.split(String::is_empty).map(|lines| lines.join(" ").trim_end_matches('.').to_owned());
        Some(Self {
            key,
            type_name: path.path.segments.last()?.ident.to_string(),
            paragraphs: paragraphs.collect(),
        })
    }
}

/// Returns the comma-separated arguments of the attributes `name`, without spaces and quotes.
fn arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    for attribute in attributes {
        if let Meta::List(list) = &attribute.meta
            && list.path.is_ident(name)
        {
            arguments
                .extend(list.tokens.to_string().split(',').map(|argument| argument.replace([' ', '"'], "")));
        }
    }
    arguments
}

fn doc_line(attribute: &Attribute) -> Option<String> {
    match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) if attribute.path().is_ident("doc") => {
            Some(line.value().trim().to_owned())
        }
        _ => None,
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => format!("`{text}`"),
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(format_value).collect::<Vec<_>>().join(", ")
        }
        Value::Bool(_) | Value::Number(_) => format!("`{}`", value.to_string().trim_end_matches(".0")),
        _ => "none".to_owned(),
    }
}
