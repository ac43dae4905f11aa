//! Tests of whole rulers. They are one program, so that they are linked once.
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")]

mod channels;
mod kills;
mod moves;
mod outage;
mod tenants;
mod uploads;
