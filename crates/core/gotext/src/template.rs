//! Go's `text/template` language.

mod ast;
mod execute;
mod parse;

use crate::budget::Meter;
use crate::error::TemplateError;
use crate::functions::{Functions, Host};
use crate::value::Value;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template {
    name: String,
    source: String,
    root: Vec<ast::Node>,
    definitions: ast::Definitions,
    fields: Option<Vec<String>>,
}

impl Template {
    /// Parses a template. `name` identifies it in parse and execution errors.
    ///
    /// # Errors
    /// Returns Go's error message for invalid syntax or an undefined function or variable. Also fails if the
    /// template nests deeper than [`Budget::MAX_DEPTH`](crate::Budget::MAX_DEPTH).
    pub fn parse(name: &str, source: &str, functions: Functions) -> Result<Self, TemplateError> {
        let ast::Tree { root, definitions } = parse::parse(name, source, functions)?;

        let mut reads = ast::FieldReads::default();
        reads.add(&root);
        for body in definitions.values() {
            reads.add(body);
        }
        let fields = reads.finish();

        Ok(Self { name: name.to_owned(), source: source.to_owned(), root, definitions, fields })
    }

    /// Returns the top-level data fields that the template reads, or `None` if it may read any field.
    pub fn fields(&self) -> Option<&[String]> {
        self.fields.as_deref()
    }

    /// Renders the template with `data`, appends the output to `out`, and charges the cost to `meter`.
    ///
    /// # Errors
    /// Fails on an evaluation error (with Go's message), on cancellation, or if the budget is exceeded. `out`
    /// may then contain partial output.
    pub fn execute<'a>(
        &'a self,
        data: &Value<'a>,
        host: &'a dyn Host,
        meter: &mut Meter,
        out: &mut Vec<u8>,
    ) -> Result<(), TemplateError> {
        execute::Execution::new(self, host, meter).run(data, out)
    }
}

#[cfg(test)]
mod tests;
