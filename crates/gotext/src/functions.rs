//! The functions of templates: their declaration, and those that more than one caller offers.
//!
//! A function is one row of a table, and a caller's set is a list of tables:
//!
//! ```
//! use skald_gotext::{Function, Functions, Parameter, Value, functions};
//!
//! const OWN: &[Function] =
//!     &[Function::new("shout", 1, 1, &[Parameter::Text], |_, a| Ok(Value::text(a.text(0).to_uppercase() + "!")))];
//! const ALL: Functions = Functions(&[functions::GO, functions::STRINGS, OWN]);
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

use crate::budget::{BoundedText, BudgetExceeded, Meter};
use crate::number::{to_float, to_int};
use crate::value::{Time, Value};

/// The functions that a template may call. Of two with one name the first counts.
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

/// A function of templates.
#[derive(Debug)]
pub struct Function {
    pub(crate) name: &'static str,
    pub(crate) body: Body,
    /// Fewest and most arguments.
    count: (usize, usize),
    parameters: &'static [Parameter],
}

/// The number of arguments of a function that takes any number of them.
pub const MANY: usize = usize::MAX;

/// The type that an argument must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parameter {
    /// Any type.
    Any,
    /// A text.
    Text,
    /// An integer.
    Int,
    /// A point in time.
    Time,
}

/// The result of a function. The error is what Go says after `error calling name: `.
pub type Outcome<'a> = Result<Value<'a>, String>;

/// Computes a function from its arguments alone.
pub type Native = for<'v, 'a> fn(&mut Call<'_>, Arguments<'v, 'a>) -> Outcome<'a>;

/// The code of a function.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Body {
    Native(Native),
    /// The host computes it, because it needs the host's data.
    Host,
    /// The function is `and` or `or`, which stop at the first argument that is false or true.
    StopAt(bool),
}

/// The caller of a template, as functions see it.
pub trait Host {
    /// Returns the time in nanoseconds since the Unix epoch.
    fn now(&self) -> i64;
    /// Returns true if nobody waits for the text any more. The template then fails at its next call of a function.
    fn is_cancelled(&self) -> bool {
        false
    }
    /// Computes a function that was declared with [`Function::of_host`].
    fn call<'a>(
        &'a self,
        function: &'static str,
        call: &mut Call<'_>,
        arguments: Arguments<'_, 'a>,
    ) -> Outcome<'a>;
}

/// One call of a function, with what is left of the template's budget.
pub struct Call<'c> {
    pub(crate) host: &'c dyn Host,
    pub(crate) meter: &'c mut Meter,
}

impl Call<'_> {
    /// Returns the time.
    pub fn now(&self) -> Time {
        Time::from_nanos(i128::from(self.host.now()))
    }

    /// Returns an empty text that can grow to what the budget has left.
    pub fn text(&self) -> BoundedText<'_> {
        self.meter.text()
    }

    /// Checks that somebody still waits for the text. Functions whose time their steps do not tell ask again and again.
    pub fn check_cancelled(&self) -> Result<(), String> {
        if self.host.is_cancelled() { Err("nobody waits for the result".to_owned()) } else { Ok(()) }
    }

    /// Takes steps for work over so many bytes. The arguments themselves are counted before the call.
    pub fn take_work(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.meter.take_work(bytes)
    }

    /// Takes memory that the function is about to use, other than for a text.
    pub fn take_bytes(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.meter.take_bytes(bytes)
    }
}

/// The arguments of a call; their number and types are as declared.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'v, 'a>(pub &'v [Value<'a>]);

impl<'v, 'a> std::ops::Deref for Arguments<'v, 'a> {
    type Target = [Value<'a>];
    fn deref(&self) -> &[Value<'a>] {
        self.0
    }
}

impl<'v> Arguments<'v, '_> {
    /// Returns the bytes of a text.
    pub fn bytes(&self, i: usize) -> &'v [u8] {
        match self.0.get(i) {
            Some(Value::Text(text)) => text.bytes(),
            _ => b"",
        }
    }

    /// Returns a text, as far as it is UTF-8.
    pub fn text(&self, i: usize) -> &'v str {
        match self.0.get(i) {
            Some(Value::Text(text)) => text.as_str(),
            _ => "",
        }
    }

    /// Returns an argument converted to an integer; 0 if it is no number.
    pub fn int(&self, i: usize) -> i64 {
        self.0.get(i).map_or(0, to_int)
    }

    /// Returns an argument converted to a float; 0 if it is no number.
    pub fn float(&self, i: usize) -> f64 {
        self.0.get(i).map_or(0.0, to_float)
    }

    /// Returns a point in time; Go's zero time if the argument is none.
    pub fn time(&self, i: usize) -> Time {
        match self.0.get(i) {
            Some(Value::Time(time)) => *time,
            _ => Time::ZERO,
        }
    }
}

impl Function {
    /// Declares a function that takes from `least` to `most` arguments. The last of the `parameters` holds for all
    /// arguments that follow.
    pub const fn new(
        name: &'static str,
        least: usize,
        most: usize,
        parameters: &'static [Parameter],
        native: Native,
    ) -> Self {
        Self { name, body: Body::Native(native), count: (least, most), parameters }
    }

    /// Declares a function that [`Host::call`] computes.
    pub const fn of_host(
        name: &'static str,
        least: usize,
        most: usize,
        parameters: &'static [Parameter],
    ) -> Self {
        Self { name, body: Body::Host, count: (least, most), parameters }
    }

    /// Declares a method, whose first argument is the value that has it.
    const fn method(name: &'static str, parameters: &'static [Parameter], native: Native) -> Self {
        Self::new(name, parameters.len() - 1, parameters.len() - 1, parameters, native)
    }

    const fn stop_at(name: &'static str, truth: bool) -> Self {
        Self { name, body: Body::StopAt(truth), count: (1, MANY), parameters: &[Parameter::Any] }
    }

    /// Checks the number of arguments. The error says how many the function wants.
    pub(crate) fn check_count(&self, count: usize) -> Result<(), String> {
        let (least, most) = self.count;
        if count < least {
            return Err(if most == MANY { format!("at least {least}") } else { least.to_string() });
        }
        if count > most { Err(most.to_string()) } else { Ok(()) }
    }

    /// Checks the type of an argument. `literal` is the argument as written, if it is a literal.
    pub(crate) fn check_argument(
        &self,
        i: usize,
        value: &Value<'_>,
        literal: Option<&dyn std::fmt::Display>,
    ) -> Result<(), String> {
        let parameter = self.parameters.get(i).or(self.parameters.last()).copied().unwrap_or(Parameter::Any);
        let (fits, name) = match parameter {
            Parameter::Any => return Ok(()),
            Parameter::Text => (matches!(value, Value::Text(_)), "string"),
            Parameter::Int => {
                let whole = literal.is_some() && matches!(value, Value::Float(f) if f.fract() == 0.0);
                (whole || matches!(value, Value::Int(_)), "int")
            }
            Parameter::Time => (matches!(value, Value::Time(_)), "time.Time"),
        };
        if fits {
            return Ok(());
        }
        Err(match (literal, parameter, value) {
            (Some(literal), Parameter::Text, _) => format!("expected string; found {literal}"),
            (Some(literal), Parameter::Int, _) => format!("expected integer; found {literal}"),
            (Some(literal), ..) => format!("can't handle {literal} for arg of type {name}"),
            (None, _, Value::Nothing) => format!("invalid value; expected {name}"),
            (None, ..) => format!("wrong type for value; expected {name}; got {}", value.type_name()),
        })
    }
}
