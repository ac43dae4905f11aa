//! The template syntax tree. Its `Display` implementations print nodes for error messages.
//!
//! The names follow Go's `text/template/parse`. Each `position` is a byte offset in the template source, and
//! *dot* is the current data value, written `.`.

use std::collections::BTreeMap;
use std::fmt;

use crate::functions::Function;
use crate::number::Number;

/// A literal text, an action or a control structure.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Text(Vec<u8>),
    Action(Pipeline),
    /// The `if` and `else if` branches, and the `else` body.
    If(Vec<Branch>, Vec<Node>),
    /// The `with` and `else with` branches, and the `else` body.
    With(Vec<Branch>, Vec<Node>),
    Range(Branch, Vec<Node>),
    Template {
        position: usize,
        name: String,
        data: Option<Pipeline>,
    },
    Break,
    Continue,
}

/// A condition (or the operand of `range`) and its body.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    pub pipe: Pipeline,
    pub body: Vec<Node>,
}

/// A sequence of commands, each piped into the next, and the variables that receive the result.
#[derive(Clone, Debug)]
pub(super) struct Pipeline {
    pub position: usize,
    pub variables: Vec<String>,
    /// Whether the variables are assigned with `=` rather than declared with `:=`.
    pub is_assignment: bool,
    pub commands: Vec<Command>,
}

/// A function or an operand, with its arguments.
#[derive(Clone, Debug)]
pub(super) struct Command {
    pub position: usize,
    pub operands: Vec<Operand>,
}

#[derive(Clone, Debug)]
pub(super) struct Operand {
    pub position: usize,
    pub term: Term,
}

/// The expression of an operand.
#[derive(Clone, Debug)]
pub(super) enum Term {
    Dot,
    Nil,
    Bool(bool),
    /// A number and its source text.
    Number(Number, String),
    /// A string and its source text.
    Text(Vec<u8>, String),
    Field(Vec<String>),
    /// A variable and its field chain, such as `$x.a.b`.
    Variable(String, Vec<String>),
    /// A field chain on any other term, such as `(now).Year`.
    Chain(Box<Operand>, Vec<String>),
    Pipeline(Pipeline),
    Function(&'static Function),
}

impl Term {
    pub(super) fn is_literal(&self) -> bool {
        match self {
            Term::Number(..) | Term::Text(..) | Term::Bool(_) => true,
            Term::Dot
            | Term::Nil
            | Term::Field(_)
            | Term::Variable(..)
            | Term::Chain(..)
            | Term::Pipeline(_)
            | Term::Function(_) => false,
        }
    }
}

/// The templates declared with `define` or `block`, by name.
pub(super) type Definitions = BTreeMap<String, Vec<Node>>;

impl fmt::Display for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.variables.is_empty() {
            write!(f, "{} {} ", self.variables.join(", "), if self.is_assignment { "=" } else { ":=" })?;
        }
        for (i, command) in self.commands.iter().enumerate() {
            write!(f, "{}{command}", if i > 0 { " | " } else { "" })?;
        }
        Ok(())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, operand) in self.operands.iter().enumerate() {
            f.write_str(if i > 0 { " " } else { "" })?;
            operand.parenthesized().fmt(f)?;
        }
        Ok(())
    }
}

impl Operand {
    /// Displays the operand as a subexpression, with parentheses around a pipeline.
    fn parenthesized(&self) -> impl fmt::Display {
        fmt::from_fn(|f| match &self.term {
            Term::Pipeline(pipe) => write!(f, "({pipe})"),
            _ => fmt::Display::fmt(self, f),
        })
    }
}

impl fmt::Display for Operand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields =
            |names: &[String], f: &mut fmt::Formatter<'_>| names.iter().try_for_each(|n| write!(f, ".{n}"));
        match &self.term {
            Term::Dot => f.write_str("."),
            Term::Nil => f.write_str("nil"),
            Term::Bool(b) => b.fmt(f),
            Term::Number(_, literal) | Term::Text(_, literal) => f.write_str(literal),
            Term::Field(names) => fields(names, f),
            Term::Variable(name, names) => {
                f.write_str(name)?;
                fields(names, f)
            }
            Term::Chain(base, names) => {
                base.parenthesized().fmt(f)?;
                fields(names, f)
            }
            Term::Pipeline(pipe) => pipe.fmt(f),
            Term::Function(function) => f.write_str(function.name),
        }
    }
}

/// Collects the top-level data fields that a template reads.
#[derive(Debug, Default)]
pub(super) struct FieldReads {
    names: Vec<String>,
    /// Whether the template uses the entire data value.
    reads_all: bool,
}

impl FieldReads {
    /// Returns the field names, or `None` if the template may read any field.
    pub(super) fn finish(self) -> Option<Vec<String>> {
        (!self.reads_all).then_some(self.names)
    }

    pub(super) fn add(&mut self, nodes: &[Node]) {
        for node in nodes {
            match node {
                Node::Text(_) | Node::Break | Node::Continue => {}
                Node::Action(pipe) => self.add_pipe(pipe),
                Node::If(branches, else_body) | Node::With(branches, else_body) => {
                    branches.iter().for_each(|b| self.add_branch(b));
                    self.add(else_body);
                }
                Node::Range(branch, else_body) => {
                    self.add_branch(branch);
                    self.add(else_body);
                }
                Node::Template { data, .. } => data.iter().for_each(|pipe| self.add_pipe(pipe)),
            }
        }
    }

    fn add_branch(&mut self, branch: &Branch) {
        self.add_pipe(&branch.pipe);
        self.add(&branch.body);
    }

    fn add_pipe(&mut self, pipe: &Pipeline) {
        pipe.commands.iter().flat_map(|c| &c.operands).for_each(|operand| self.add_operand(operand));
    }

    fn add_operand(&mut self, operand: &Operand) {
        match &operand.term {
            // `range` and `with` rebind dot, so this may report extra fields, which is harmless.
            Term::Field(names) => self.names.extend(names.first().cloned()),
            Term::Variable(name, fields) if name == "$" => match fields.first() {
                Some(field) => self.names.push(field.clone()),
                None => self.reads_all = true,
            },
            Term::Dot => self.reads_all = true,
            Term::Chain(base, _) => self.add_operand(base),
            Term::Pipeline(pipe) => self.add_pipe(pipe),
            Term::Nil
            | Term::Bool(_)
            | Term::Number(..)
            | Term::Text(..)
            | Term::Variable(..)
            | Term::Function(_) => {}
        }
    }
}
