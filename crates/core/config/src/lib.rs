//! The syntax of configuration, shared by the server, the collector and the ruler: [`yaml`], [`expand`] for environment
//! variables, Go-style [`flags`], and [`units`] for durations and sizes.
//!
//! The crate knows no setting, and reads neither files nor the environment. Each crate defines its own `Config`, usually
//! with [`with_defaults!`].

mod defaults;
pub mod expand;
pub mod flags;
pub mod time;
pub mod units;
pub mod yaml;
