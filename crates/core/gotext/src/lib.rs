//! Go-compatible text formatting: `text/template`, `fmt.Sprintf` and time layouts.
//!
//! LogQL's `line_format`, Promtail's `template` stage and alert annotations all use Go's `text/template`,
//! each with its own function set. [`Template::parse`] takes the caller's [`Functions`], and
//! [`Template::execute`] renders the caller's [`Value`]s. The [`functions`] module has the function tables
//! that callers share. Output and error messages match Go's, because users see them.
//!
//! Every execution has a [`Budget`] of steps, nesting depth and bytes. The budget is checked before doing
//! work and before allocating, so an untrusted template cannot overflow the stack or exhaust memory.
//!
//! The crate does no I/O, gets the current time from a [`Host`], and depends only on `skald_literals`.
//! Template functions that need regular expressions are therefore in `skald_logql::template`.
//!
//! ```
//! use skald_gotext::{Budget, Functions, Host, Meter, Template, TemplateError, Value, functions};
//!
//! const FUNCTIONS: Functions = Functions(&[functions::GO, functions::SPRIG]);
//!
//! fn render(host: &dyn Host) -> Result<Vec<u8>, TemplateError> {
//!     let template = Template::parse("line", "{{ .app | upper }}", FUNCTIONS)?;
//!     let data = Value::map([("app".to_owned(), Value::text("api"))])?;
//!     let mut meter = Meter::new(Budget { steps: 1_000, depth: 10, bytes: 4_096 });
//!     let mut out = Vec::new();
//!     template.execute(&data, host, &mut meter, &mut out)?;
//!     Ok(out) // "API"
//! }
//! ```

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")
)]

mod base64;
mod budget;
mod error;
pub mod escape;
pub mod functions;
pub mod layout;
mod number;
mod printf;
mod template;
mod value;

pub use budget::{BoundedBuffer, Budget, BudgetExceeded, Meter};
pub use error::TemplateError;
pub use functions::{Arguments, Call, Function, FunctionResult, Functions, Host, Parameter};
pub use template::Template;
pub use value::{List, Map, Named, Record, Text, Time, Value};
