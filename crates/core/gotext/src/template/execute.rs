//! Tree-walking interpreter for parsed templates.
//!
//! As in Go, `dot` is the current data value, written `.` in a template. All work is charged to a [`Meter`],
//! which enforces the limits on steps, nesting depth and bytes.
//!
//! A *record* is a value whose fields the caller supplies on demand, such as the labels of a log entry. Cloning an
//! owned string would copy it, so values are converted with `into_shared` before they become variables or dot.

use std::fmt::{self, Display, Write as _};

use skald_literals::strings::quote;
use smallvec::SmallVec;

use super::Template;
use super::ast::{Branch, Command, Conditional, Node, Operand, Pipeline, Term};
use crate::budget::Meter;
use crate::error::TemplateError;
use crate::functions::{Arguments, Body, Call, Function, FunctionResult, Host, time_method};
use crate::number::Number;
use crate::value::{Text, Value};

/// The state of one template execution.
pub(super) struct Execution<'a, 'm> {
    template: &'a Template,
    host: &'a dyn Host,
    /// The variable stack, including the frames of calling templates.
    variables: SmallVec<Variable<'a>, 2>,
    /// The index in `variables` at which the current template's frame starts.
    frame_start: usize,
    meter: &'m mut Meter,
}

struct Variable<'a> {
    name: &'a str,
    value: Value<'a>,
}

/// A method and the value that it is called on.
struct BoundMethod<'a> {
    method: &'static Function,
    receiver: Value<'a>,
}

/// What dot is inside a branch.
#[derive(Clone, Copy)]
enum BranchDot {
    /// As outside, for `if`.
    Unchanged,
    /// The value of the condition, for `with`.
    Condition,
}

/// Control flow after executing a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Next,
    Break,
    Continue,
}

impl<'a, 'm> Execution<'a, 'm> {
    pub(super) fn new(template: &'a Template, host: &'a dyn Host, meter: &'m mut Meter) -> Self {
        meter.reset_depth();
        Self { template, host, variables: SmallVec::new(), frame_start: 0, meter }
    }

    /// Renders the template with `data` and appends the output to `out`.
    pub(super) fn run(mut self, data: &Value<'a>, out: &mut Vec<u8>) -> Result<(), TemplateError> {
        self.variables.push(Variable { name: "$", value: data.clone() });
        self.run_list(&self.template.root, data, out).map(|_| ())
    }

    fn run_list(
        &mut self,
        nodes: &'a [Node],
        dot: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        self.meter.enter()?;
        for node in nodes {
            self.meter.charge_steps(1)?;
            let flow = match node {
                Node::Text(text) => self.write(text, out)?,
                Node::Action(pipe) => self.run_action(pipe, dot, out)?,
                Node::If(block) => self.run_conditional(block, BranchDot::Unchanged, dot, out)?,
                Node::With(block) => self.run_conditional(block, BranchDot::Condition, dot, out)?,
                Node::Range(branch, else_body) => self.run_range(branch, else_body, dot, out)?,
                Node::Template { position, name, data } => {
                    self.call_template(*position, name, data.as_ref(), dot, out)?
                }
                Node::Break => Flow::Break,
                Node::Continue => Flow::Continue,
            };
            if flow != Flow::Next {
                self.meter.leave();
                return Ok(flow);
            }
        }

        self.meter.leave();
        Ok(Flow::Next)
    }

    fn write(&mut self, text: &[u8], out: &mut Vec<u8>) -> Result<Flow, TemplateError> {
        self.meter.charge_bytes(text.len())?;
        out.extend_from_slice(text);
        Ok(Flow::Next)
    }

    fn run_action(
        &mut self,
        pipe: &'a Pipeline,
        dot: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        let value = self.eval_and_bind(pipe, dot)?;
        // A declaration or assignment prints nothing.
        if !pipe.variables.is_empty() {
            return Ok(Flow::Next);
        }
        if let Value::Text(text) = &value {
            return self.write(text.bytes(), out);
        }

        let mut printed = self.meter.buffer();
        value.print(&mut printed)?;
        let printed = printed.finish();
        self.write(&printed, out)
    }

    /// Runs the first branch with a truthy condition, or else the `else` body.
    fn run_conditional(
        &mut self,
        block: &'a Conditional,
        branch_dot: BranchDot,
        dot: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        let scope = self.variables.len();
        for branch in &block.branches {
            let condition = self.eval_and_bind(&branch.pipe, dot)?;
            if condition.is_truthy() {
                let flow = match branch_dot {
                    BranchDot::Unchanged => self.run_list(&branch.body, dot, out),
                    BranchDot::Condition => self.run_list(&branch.body, &condition.into_shared(), out),
                };
                self.variables.truncate(scope);
                return flow;
            }
        }

        let flow = self.run_list(&block.else_body, dot, out);
        self.variables.truncate(scope);
        flow
    }

    fn run_range(
        &mut self,
        branch: &'a Branch,
        else_body: &'a [Node],
        dot: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        let scope = self.variables.len();
        let values = self.eval_pipeline(&branch.pipe, dot)?;
        let values = self.materialize_record(values)?;

        let mut iterations = 0;
        match &values {
            Value::Nil => {}
            Value::List(list) => {
                for (i, value) in list.iter().enumerate() {
                    iterations += 1;
                    if self.run_iteration(branch, Value::Int(i as i64), value, out)? == Flow::Break {
                        break;
                    }
                }
            }
            Value::Map(map) => {
                for (name, value) in map.iter() {
                    iterations += 1;
                    if self.run_iteration(branch, Value::text(name.clone()), value, out)? == Flow::Break {
                        break;
                    }
                }
            }
            Value::Int(count) => {
                for i in 0..*count {
                    iterations += 1;
                    if self.run_iteration(branch, Value::Int(i), &Value::Int(i), out)? == Flow::Break {
                        break;
                    }
                }
            }
            other => return Err(self.range_error(&branch.pipe, other)),
        }

        if iterations == 0 {
            self.run_list(else_body, dot, out)?;
        }
        self.variables.truncate(scope);
        Ok(Flow::Next)
    }

    /// Runs the body of a `range` for one element.
    fn run_iteration(
        &mut self,
        branch: &'a Branch,
        key: Value<'a>,
        value: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        self.meter.charge_steps(1)?;
        let scope = self.variables.len();
        match &branch.pipe.variables[..] {
            [] => {}
            [one] => self.set_variable(one, value.clone(), &branch.pipe)?,
            [first, second, ..] => {
                self.set_variable(first, key.into_shared(), &branch.pipe)?;
                self.set_variable(second, value.clone(), &branch.pipe)?;
            }
        }

        let flow = self.run_list(&branch.body, value, out)?;
        self.variables.truncate(scope);
        Ok(flow)
    }

    fn call_template(
        &mut self,
        position: usize,
        name: &'a str,
        data: Option<&'a Pipeline>,
        dot: &Value<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Flow, TemplateError> {
        let data = match data {
            Some(pipe) => self.eval_and_bind(pipe, dot)?.into_shared(),
            None => Value::Nil,
        };
        let Some(body) = self.template.definitions.get(name) else {
            let message = format!("template {} not defined", quote(name));
            let action = format!("{{{{template {}}}}}", quote(name));
            return Err(self.error(position, &action, message));
        };
        self.meter.check_depth().map_err(|e| self.error(position, &name, e))?;

        let caller_frame_start = self.frame_start;
        let scope = self.variables.len();
        self.frame_start = scope;
        self.variables.push(Variable { name: "$", value: data.clone() });
        self.run_list(body, &data, out)?;
        self.variables.truncate(scope);

        self.frame_start = caller_frame_start;
        Ok(Flow::Next)
    }

    /// Assigns to a variable of `pipe` (`=`) or declares it (`:=`).
    fn set_variable(
        &mut self,
        name: &'a str,
        value: Value<'a>,
        pipe: &Pipeline,
    ) -> Result<(), TemplateError> {
        let index = if pipe.is_assignment { self.find_variable(name)? } else { None };
        match index {
            Some(index) => self.variables[index].value = value,
            None => self.variables.push(Variable { name, value }),
        }
        Ok(())
    }

    /// Returns the stack index of the innermost variable called `name`. Each variable scanned costs one step.
    fn find_variable(&mut self, name: &str) -> Result<Option<usize>, TemplateError> {
        let frame = &self.variables[self.frame_start..];
        let index = frame.iter().rposition(|variable| variable.name == name);
        let scanned = frame.len() - index.unwrap_or(0);
        self.meter.charge_steps(scanned as u64)?;
        Ok(index.map(|index| self.frame_start + index))
    }

    /// Evaluates a pipeline and binds the result to its variables.
    fn eval_and_bind(&mut self, pipe: &'a Pipeline, dot: &Value<'a>) -> FunctionResult<'a> {
        let mut value = self.eval_pipeline(pipe, dot)?;
        if !pipe.variables.is_empty() {
            value = value.into_shared();
            for name in &pipe.variables {
                self.set_variable(name, value.clone(), pipe)?;
            }
        }
        Ok(value)
    }

    /// Evaluates a pipeline without binding its variables.
    fn eval_pipeline(&mut self, pipe: &'a Pipeline, dot: &Value<'a>) -> FunctionResult<'a> {
        let mut piped = None;
        for command in &pipe.commands {
            piped = Some(self.eval_command(command, dot, piped)?);
        }
        Ok(piped.unwrap_or(Value::Nil))
    }

    fn eval_command(
        &mut self,
        command: &'a Command,
        dot: &Value<'a>,
        piped: Option<Value<'a>>,
    ) -> FunctionResult<'a> {
        self.meter.charge_steps(1)?;
        let Some((first, others)) = command.operands.split_first() else { return Ok(Value::Nil) };
        if let Term::Function(function) = &first.term {
            return self.eval_call(function, None, command, dot, piped);
        }
        if others.is_empty() && piped.is_none() {
            return self.eval_operand(first, dot);
        }

        match self.resolve_method(first, dot)? {
            Some(BoundMethod { method, receiver }) => {
                self.eval_call(method, Some(receiver), command, dot, piped)
            }
            None => Err(self.not_callable_error(first)),
        }
    }

    /// Resolves an operand to a method and its receiver. Returns `None` if it is not a method.
    fn resolve_method(
        &mut self,
        operand: &'a Operand,
        dot: &Value<'a>,
    ) -> Result<Option<BoundMethod<'a>>, TemplateError> {
        let (value, names) = match &operand.term {
            Term::Field(names) => (dot.clone(), names),
            Term::Variable(name, names) => (self.eval_variable(name)?, names),
            Term::Chain(base, names) => (self.eval_operand(base, dot)?, names),
            _ => return Ok(None),
        };

        let Some((method_name, path)) = names.split_last() else { return Ok(None) };
        let value = self.eval_fields(value, path, operand)?;
        let Value::Time(_) = value else { return Ok(None) };
        Ok(time_method(method_name).map(|method| BoundMethod { method, receiver: value }))
    }

    /// Evaluates a command's arguments and calls `function`. `receiver` is set for a method. `piped` is the
    /// result of the previous command and becomes the last argument.
    fn eval_call(
        &mut self,
        function: &'static Function,
        receiver: Option<Value<'a>>,
        command: &'a Command,
        dot: &Value<'a>,
        piped: Option<Value<'a>>,
    ) -> FunctionResult<'a> {
        let operands = &command.operands[1..];
        let count = if piped.is_some() { operands.len() + 1 } else { operands.len() };
        function.check_arity(count).map_err(|e| self.error(command.position, &function.name, e))?;

        // `and` and `or` evaluate their operands lazily, and return the first one that decides the result.
        if let Body::ShortCircuit { stop_on } = function.body {
            let mut value = Value::Nil;
            for operand in operands {
                value = self.eval_operand(operand, dot)?;
                if value.is_truthy() == stop_on {
                    return Ok(value);
                }
            }
            return Ok(piped.unwrap_or(value));
        }

        let mut values: SmallVec<Value<'a>, 4> = receiver.into_iter().collect();
        for operand in operands {
            let value = self.eval_operand(operand, dot)?;
            let value = self.materialize_record(value)?;
            let literal = operand.term.is_literal().then_some(operand as &dyn Display);
            if let Err(message) = function.check_argument(values.len(), &value, literal) {
                return Err(self.error(operand.position, operand, message));
            }
            values.push(value);
        }
        if let Some(value) = piped {
            let value = self.materialize_record(value)?;
            if let Err(message) = function.check_argument(values.len(), &value, None) {
                // Go reports the error at the last operand it evaluated.
                return Err(match command.operands.last() {
                    Some(operand) => self.error(operand.position, operand, message),
                    None => message,
                });
            }
            values.push(value);
        }

        self.call(function, &values).map_err(|e| self.call_error(function, command.position, command, &e))
    }

    /// Converts a record to a map of its fields. Other values are returned unchanged.
    fn materialize_record(&mut self, value: Value<'a>) -> FunctionResult<'a> {
        const FIELD_BYTES: usize = size_of::<(String, Value<'_>)>();
        let Value::Record(record) = value else { return Ok(value) };
        let fields = record.fields();
        self.meter.charge_bytes(fields.keys().map(|name| FIELD_BYTES + name.len()).sum())?;
        Value::map(fields)
    }

    /// Calls a function. Charges its string arguments before the call and its string result afterwards.
    fn call(&mut self, function: &'static Function, values: &[Value<'a>]) -> FunctionResult<'a> {
        let input_bytes = (0..values.len()).map(|index| Arguments(values).bytes(index).len()).sum();
        self.meter.charge_work(input_bytes)?;

        let mut call = Call { host: self.host, meter: self.meter };
        call.check_cancelled()?;
        let value = match function.body {
            Body::Native(native) => native(&mut call, Arguments(values))?,
            Body::Host => self.host.call(function.name, &mut call, Arguments(values))?,
            // `eval_call` evaluates these functions itself.
            Body::ShortCircuit { .. } => Value::Nil,
        };

        if let Value::Text(Text::Owned(bytes)) = &value {
            self.meter.charge_bytes(bytes.len())?;
        }
        Ok(value)
    }

    fn eval_operand(&mut self, operand: &'a Operand, dot: &Value<'a>) -> FunctionResult<'a> {
        match &operand.term {
            Term::Dot => Ok(dot.clone()),
            Term::Nil => Ok(Value::Nil),
            Term::Bool(b) => Ok(Value::Bool(*b)),
            Term::Number(Number::Int(i), _) => Ok(Value::Int(*i)),
            Term::Number(Number::Float(f), _) => Ok(Value::Float(*f)),
            Term::Text(text, _) => Ok(Value::bytes(&text[..])),
            Term::Field(names) => self.eval_fields(dot.clone(), names, operand),
            Term::Variable(name, names) => {
                let value = self.eval_variable(name)?;
                self.eval_fields(value, names, operand)
            }
            Term::Chain(base, names) => {
                let value = self.eval_operand(base, dot)?;
                self.eval_fields(value, names, operand)
            }
            Term::Pipeline(pipe) => {
                self.meter.enter()?;
                let value = self.eval_and_bind(pipe, dot)?;
                self.meter.leave();
                Ok(value)
            }
            Term::Function(function) => self.call_bare(function, &[], operand),
        }
    }

    fn eval_variable(&mut self, name: &str) -> FunctionResult<'a> {
        let index = self.find_variable(name)?;
        Ok(index.map_or(Value::Nil, |index| self.variables[index].value.clone()))
    }

    /// Calls a function or method that is used as an operand. Its only argument is the receiver, if any.
    fn call_bare(
        &mut self,
        function: &'static Function,
        receiver: &[Value<'a>],
        operand: &'a Operand,
    ) -> FunctionResult<'a> {
        function.check_arity(0).map_err(|e| self.error(operand.position, operand, e))?;
        self.call(function, receiver).map_err(|e| self.call_error(function, operand.position, operand, &e))
    }

    fn eval_fields(
        &mut self,
        mut value: Value<'a>,
        names: &'a [String],
        operand: &'a Operand,
    ) -> FunctionResult<'a> {
        for name in names {
            let field = match &value {
                Value::Record(record) => record.field(name),
                Value::Map(map) => Some(map.get(name).cloned().unwrap_or(Value::Nil)),
                Value::Time(_) => match time_method(name) {
                    Some(method) => Some(self.call_bare(method, std::slice::from_ref(&value), operand)?),
                    None => None,
                },
                Value::Nil
                | Value::Bool(_)
                | Value::Int(_)
                | Value::Float(_)
                | Value::Text(_)
                | Value::Named(_)
                | Value::List(_) => None,
            };
            value = field.ok_or_else(|| self.field_error(&value, name, operand))?;
        }
        Ok(value)
    }
}

/// Error constructors with Go's messages. Not inlined, to keep the recursive functions' stack frames small.
impl Execution<'_, '_> {
    /// Formats an execution error with its line, column and node.
    #[cold]
    #[inline(never)]
    fn error(&self, position: usize, node: &dyn Display, message: impl Display) -> TemplateError {
        let before = &self.template.source[..position.min(self.template.source.len())];
        let line = 1 + before.matches('\n').count();
        let column = before.len() - before.rfind('\n').map_or(0, |p| p + 1);
        let name = &self.template.name;
        let excerpt = Excerpt::format(node);
        TemplateError::new(format!(
            "template: {name}:{line}:{column}: executing \"{name}\" at <{excerpt}>: {message}"
        ))
    }

    #[cold]
    #[inline(never)]
    fn call_error(
        &self,
        function: &Function,
        position: usize,
        node: &dyn Display,
        error: &TemplateError,
    ) -> TemplateError {
        self.error(position, node, format_args!("error calling {}: {error}", function.name))
    }

    #[cold]
    #[inline(never)]
    fn not_callable_error(&self, operand: &Operand) -> TemplateError {
        let name = match &operand.term {
            Term::Field(names) | Term::Chain(_, names) | Term::Variable(_, names) => names.last(),
            _ => None,
        };
        let position = operand.position;
        match name {
            Some(name) => {
                self.error(position, operand, format_args!("{name} is not a method but has arguments"))
            }
            None => {
                self.error(position, operand, format_args!("can't give argument to non-function {operand}"))
            }
        }
    }

    #[cold]
    #[inline(never)]
    fn field_error(&self, value: &Value<'_>, name: &str, operand: &Operand) -> TemplateError {
        let message = match value {
            Value::Nil => format!("nil pointer evaluating interface {{}}.{name}"),
            other => format!("can't evaluate field {name} in type {}", other.type_name()),
        };
        self.error(operand.position, operand, message)
    }

    #[cold]
    #[inline(never)]
    fn range_error(&self, pipe: &Pipeline, value: &Value<'_>) -> TemplateError {
        let mut printed = self.meter.buffer();
        match value.print(&mut printed) {
            Ok(()) => {
                let printed = String::from_utf8_lossy(printed.as_bytes());
                self.error(pipe.position, pipe, format_args!("range can't iterate over {printed}"))
            }
            Err(exceeded) => exceeded.into(),
        }
    }
}

/// A node's source text. Formatting stops at [`Self::MAX_LEN`] bytes, however large the node is.
struct Excerpt(String);

impl Excerpt {
    const MAX_LEN: usize = 1024;

    fn format(node: &dyn Display) -> String {
        let mut excerpt = Self(String::new());
        match write!(excerpt, "{node}") {
            Ok(()) => excerpt.0,
            Err(fmt::Error) => excerpt.0 + "...",
        }
    }
}

impl fmt::Write for Excerpt {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let remaining = Self::MAX_LEN - self.0.len();
        if text.len() <= remaining {
            self.0.push_str(text);
            return Ok(());
        }
        self.0.push_str(&text[..text.floor_char_boundary(remaining)]);
        Err(fmt::Error)
    }
}
