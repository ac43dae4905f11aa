//! Syslog: the framing of RFC 6587, and the messages of RFC 5424 and RFC 3164.
//!
//! Syslog has no acknowledgments, so whatever a receiver rejects is lost. The framing therefore never fails.

mod framing;
mod message;

pub use self::framing::{Frame, Framer, split_datagram};
pub use self::message::{Header, Message, Parameter, Priority, SEVERITIES};
