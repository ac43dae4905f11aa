//! The template syntax tree. Its `Display` implementations print nodes for error messages.
//!
//! The names follow Go's `text/template/parse`. Each `position` is a byte offset in the template source, and
//! *dot* is the current data value, written `.`.

use std::collections::BTreeMap;
use std::fmt;

use crate::functions::Function;
use crate::number::Number;

/// A parsed template source.
pub(super) struct Tree {
    pub root: Vec<Node>,
    pub definitions: Definitions,
}

/// A literal text, an action or a control structure.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Text(Vec<u8>),
    Action(Pipeline),
    If(Conditional),
    /// Like `If`, but dot becomes the condition's value inside a branch.
    With(Conditional),
    /// The loop and its `else` body.
    Range(Branch, Vec<Node>),
    Template {
        position: usize,
        name: String,
        data: Option<Pipeline>,
    },
    Break,
    Continue,
}

/// An `if` or `with` block.
#[derive(Clone, Debug)]
pub(super) struct Conditional {
    /// The first branch, and those of `else if` or `else with`.
    pub branches: Vec<Branch>,
    pub else_body: Vec<Node>,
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
            let operator = if self.is_assignment { "=" } else { ":=" };
            write!(f, "{} {operator} ", self.variables.join(", "))?;
        }
        for (i, command) in self.commands.iter().enumerate() {
            if i > 0 {
                f.write_str(" | ")?;
            }
            write!(f, "{command}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, operand) in self.operands.iter().enumerate() {
            if i > 0 {
                f.write_str(" ")?;
            }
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
        match &self.term {
            Term::Dot => f.write_str("."),
            Term::Nil => f.write_str("nil"),
            Term::Bool(b) => b.fmt(f),
            Term::Number(_, literal) | Term::Text(_, literal) => f.write_str(literal),
            Term::Field(names) => write_fields(names, f),
            Term::Variable(name, names) => {
                f.write_str(name)?;
                write_fields(names, f)
            }
            Term::Chain(base, names) => {
                base.parenthesized().fmt(f)?;
                write_fields(names, f)
            }
            Term::Pipeline(pipe) => pipe.fmt(f),
            Term::Function(function) => f.write_str(function.name),
        }
    }
}

fn write_fields(names: &[String], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    names.iter().try_for_each(|name| write!(f, ".{name}"))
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
        if self.reads_all { None } else { Some(self.names) }
    }

    pub(super) fn add(&mut self, nodes: &[Node]) {
        for node in nodes {
            match node {
                Node::Text(_) | Node::Break | Node::Continue | Node::Template { data: None, .. } => {}
                Node::Action(pipe) | Node::Template { data: Some(pipe), .. } => self.add_pipe(pipe),
                Node::If(block) | Node::With(block) => {
                    for branch in &block.branches {
                        self.add_branch(branch);
                    }
                    self.add(&block.else_body);
                }
                Node::Range(branch, else_body) => {
                    self.add_branch(branch);
                    self.add(else_body);
                }
            }
        }
    }

    fn add_branch(&mut self, branch: &Branch) {
        self.add_pipe(&branch.pipe);
        self.add(&branch.body);
    }

    fn add_pipe(&mut self, pipe: &Pipeline) {
        for operand in pipe.commands.iter().flat_map(|command| &command.operands) {
            self.add_operand(operand);
        }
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
