//! Template functions: the types that declare them, and the tables that several callers share.
//!
//! Each function is a row in a table, and a function set is a list of tables:
//!
//! ```
//! use skald_gotext::{Function, Functions, Parameter, Value, functions};
//!
//! const CUSTOM: &[Function] =
//!     &[Function::new("shout", 1, 1, &[Parameter::Text], |_, args| Ok(Value::text(args.text(0).to_uppercase())))];
//! const ALL: Functions = Functions(&[functions::GO, functions::STRINGS, CUSTOM]);
//! assert!(ALL.find("shout").is_some() && ALL.find("printf").is_some());
//! ```

mod go;
mod prometheus;
mod sprig;
mod strings;
mod time;

pub use go::GO;
pub use prometheus::PROMETHEUS;
pub use sprig::SPRIG;
pub use strings::STRINGS;
pub(crate) use time::time_method;

use crate::budget::{BoundedBuffer, BudgetExceeded, Meter};
use crate::error::TemplateError;
use crate::number::{to_float, to_int};
use crate::value::{Time, Value};

/// The functions that a template may call. If a name occurs more than once, the first definition wins.
#[derive(Clone, Copy, Debug)]
pub struct Functions(pub &'static [&'static [Function]]);

impl Functions {
    /// Returns the names of all functions.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        self.0.iter().copied().flatten().map(|f| f.name)
    }

    /// Returns the function called `name`.
    pub fn find(self, name: &str) -> Option<&'static Function> {
        self.0.iter().copied().flatten().find(|f| f.name == name)
    }
}

/// A template function: its name, signature and implementation.
#[derive(Debug)]
pub struct Function {
    pub(crate) name: &'static str,
    pub(crate) body: Body,
    min_args: usize,
    max_args: usize,
    parameters: &'static [Parameter],
}

/// The `max_args` of a variadic function.
pub const VARIADIC: usize = usize::MAX;

/// The required type of an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parameter {
    /// Any type.
    Any,
    /// A string.
    Text,
    /// An integer.
    Int,
    /// A timestamp (Go's `time.Time`).
    Time,
}

/// The result of a function call. The error is the part of Go's message after `error calling name: `.
pub type FunctionResult<'a> = Result<Value<'a>, TemplateError>;

/// The implementation of a function that does not need the host's data.
pub type NativeFn = for<'v, 'a> fn(&mut Call<'_>, Arguments<'v, 'a>) -> FunctionResult<'a>;

/// The implementation of a function.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Body {
    Native(NativeFn),
    /// Implemented by [`Host::call`], because it needs the host's data.
    Host,
    /// `and` or `or`: evaluation stops at the first argument whose truthiness is `stop_on`.
    ShortCircuit {
        stop_on: bool,
    },
}

/// The environment that runs a template. Provides the clock, cancellation and host functions.
pub trait Host {
    /// Returns the current time in nanoseconds since the Unix epoch.
    fn now(&self) -> i64;

    /// Returns `true` if the execution is cancelled. The template then fails at its next function call.
    fn is_cancelled(&self) -> bool {
        false
    }

    /// Evaluates a function declared with [`Function::from_host`].
    fn call<'a>(
        &'a self,
        function: &'static str,
        call: &mut Call<'_>,
        arguments: Arguments<'_, 'a>,
    ) -> FunctionResult<'a>;
}

/// The context of a function call: the host and the remaining budget.
pub struct Call<'c> {
    pub(crate) host: &'c dyn Host,
    pub(crate) meter: &'c mut Meter,
}

impl Call<'_> {
    /// Returns the current time.
    pub fn now(&self) -> Time {
        Time::from_nanos(i128::from(self.host.now()))
    }

    /// Returns an empty buffer limited to the remaining byte budget.
    pub fn buffer(&self) -> BoundedBuffer<'_> {
        self.meter.buffer()
    }

    /// Returns the text that `write` puts into a new [buffer](Self::buffer).
    ///
    /// # Errors
    /// Fails if the text exceeds the budget.
    pub fn write<'a>(
        &self,
        write: impl FnOnce(&mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded>,
    ) -> FunctionResult<'a> {
        let mut out = self.buffer();
        write(&mut out)?;
        Ok(out.into())
    }

    /// Fails if the execution is cancelled. Functions whose step cost does not bound their time must poll it.
    pub fn check_cancelled(&self) -> Result<(), TemplateError> {
        if self.host.is_cancelled() {
            Err(TemplateError::new("template execution cancelled"))
        } else {
            Ok(())
        }
    }

    /// Charges the steps for processing `bytes` bytes. The arguments were already charged before the call.
    pub fn charge_work(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.meter.charge_work(bytes)
    }

    /// Charges memory that the function is about to allocate. A string result is charged automatically.
    pub fn charge_bytes(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.meter.charge_bytes(bytes)
    }
}

/// The arguments of a call, already checked against the function's arity and parameter types.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'v, 'a>(pub &'v [Value<'a>]);

impl<'v, 'a> std::ops::Deref for Arguments<'v, 'a> {
    type Target = [Value<'a>];
    fn deref(&self) -> &[Value<'a>] {
        self.0
    }
}

impl<'v> Arguments<'v, '_> {
    /// Returns the bytes of string argument `index`.
    pub fn bytes(&self, index: usize) -> &'v [u8] {
        match self.0.get(index) {
            Some(Value::Text(text)) => text.bytes(),
            _ => b"",
        }
    }

    /// Returns the longest valid UTF-8 prefix of string argument `index`.
    pub fn text(&self, index: usize) -> &'v str {
        match self.0.get(index) {
            Some(Value::Text(text)) => text.as_str(),
            _ => "",
        }
    }

    /// Returns argument `index` converted to an integer, or 0 if it is not numeric.
    pub fn int(&self, index: usize) -> i64 {
        self.0.get(index).map_or(0, to_int)
    }

    /// Returns argument `index` converted to a float, or 0 if it is not numeric.
    pub fn float(&self, index: usize) -> f64 {
        self.0.get(index).map_or(0.0, to_float)
    }

    /// Returns argument `index` as a timestamp, or Go's zero time if it has another type.
    pub fn time(&self, index: usize) -> Time {
        match self.0.get(index) {
            Some(Value::Time(time)) => *time,
            _ => Time::ZERO,
        }
    }
}

impl Function {
    /// Declares a function that takes `min_args..=max_args` arguments. The last type in `parameters` applies
    /// to all remaining arguments.
    pub const fn new(
        name: &'static str,
        min_args: usize,
        max_args: usize,
        parameters: &'static [Parameter],
        native: NativeFn,
    ) -> Self {
        Self { name, body: Body::Native(native), min_args, max_args, parameters }
    }

    /// Declares a function that [`Host::call`] implements.
    pub const fn from_host(
        name: &'static str,
        min_args: usize,
        max_args: usize,
        parameters: &'static [Parameter],
    ) -> Self {
        Self { name, body: Body::Host, min_args, max_args, parameters }
    }

    /// Declares a method. The first parameter is the receiver.
    const fn method(name: &'static str, parameters: &'static [Parameter], native: NativeFn) -> Self {
        Self::new(name, parameters.len() - 1, parameters.len() - 1, parameters, native)
    }

    const fn short_circuit(name: &'static str, stop_on: bool) -> Self {
        Self {
            name,
            body: Body::ShortCircuit { stop_on },
            min_args: 1,
            max_args: VARIADIC,
            parameters: &[Parameter::Any],
        }
    }

    /// Checks the argument count.
    pub(crate) fn check_arity(&self, count: usize) -> Result<(), TemplateError> {
        let Self { name, min_args, max_args, .. } = *self;
        if (min_args..=max_args).contains(&count) {
            return Ok(());
        }

        let qualifier = if max_args == VARIADIC { "at least " } else { "" };
        let expected = if count < min_args { min_args } else { max_args };
        Err(TemplateError::new(format!(
            "wrong number of args for {name}: want {qualifier}{expected} got {count}"
        )))
    }

    /// Checks the type of the argument at `index`. `literal` is its source text, if it is a literal.
    pub(crate) fn check_argument(
        &self,
        index: usize,
        value: &Value<'_>,
        literal: Option<&dyn std::fmt::Display>,
    ) -> Result<(), TemplateError> {
        let parameter =
            self.parameters.get(index).or(self.parameters.last()).copied().unwrap_or(Parameter::Any);
        let expected = match (parameter, value) {
            (Parameter::Any, _)
            | (Parameter::Text, Value::Text(_))
            | (Parameter::Int, Value::Int(_))
            | (Parameter::Time, Value::Time(_)) => return Ok(()),
            // A literal such as `2.0` is an untyped constant in Go.
            (Parameter::Int, Value::Float(float)) if literal.is_some() && float.fract() == 0.0 => {
                return Ok(());
            }
            (Parameter::Text, _) => "string",
            (Parameter::Int, _) => "int",
            (Parameter::Time, _) => "time.Time",
        };

        let message = match (literal, parameter, value) {
            (Some(literal), Parameter::Text, _) => format!("expected string; found {literal}"),
            (Some(literal), Parameter::Int, _) => format!("expected integer; found {literal}"),
            (Some(literal), ..) => format!("can't handle {literal} for arg of type {expected}"),
            (None, _, Value::Nil) => format!("invalid value; expected {expected}"),
            (None, ..) => format!("wrong type for value; expected {expected}; got {}", value.type_name()),
        };
        Err(TemplateError::new(message))
    }
}
