//! Go's `text/template` language.

mod execute;
mod parse;
mod tree;

use crate::budget::Meter;
use crate::functions::{Functions, Host};
use crate::value::Value;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template {
    name: String,
    text: String,
    root: Vec<tree::Node>,
    defined: tree::Definitions,
    fields: Option<Vec<String>>,
}

impl Template {
    /// Parses `text`, which may nest as deep as [`Budget::DEPTH_MAX`](crate::Budget::DEPTH_MAX). Errors, also those of
    /// executions, call the template `name` and have the words of Go's package.
    pub fn parse(name: &str, text: &str, functions: Functions) -> Result<Self, String> {
        let (root, defined) = parse::parse(name, text, functions)?;
        let mut fields = tree::FieldReads::default();
        std::iter::once(&root).chain(defined.values()).for_each(|nodes| fields.add(nodes));
        let fields = fields.finish();
        Ok(Self { name: name.to_owned(), text: text.to_owned(), root, defined, fields })
    }

    /// Returns the fields of its data that the template reads; `None` if it may read any.
    pub fn fields(&self) -> Option<&[String]> {
        self.fields.as_deref()
    }

    /// Runs the template over `data` and appends the result to `out`, which holds a part of it after an error. The cost
    /// is counted by `meter`.
    pub fn execute<'a>(
        &'a self,
        data: &Value<'a>,
        host: &'a dyn Host,
        meter: &mut Meter,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        execute::Execution::new(self, host, meter).run(data, out)
    }
}

#[cfg(test)]
mod tests;
