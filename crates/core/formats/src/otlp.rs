//! OpenTelemetry log exports in protobuf and JSON, with Loki's mapping of records to entries.
//!
//! By default, selected resource attributes become labels, and all other resource, scope and record
//! attributes become structured metadata. The tenant's `otlp_config` can override this. The body of a record
//! becomes the line.
//!
//! An invalid record never fails its request. The response counts it in `partial_success`, and exporters do
//! not retry it. See <https://opentelemetry.io/docs/specs/otlp/>.

mod decode;
mod format;
mod json;
mod response;
mod rules;
mod value;

pub use self::decode::{Decoded, decode, estimate_decode_bytes};
pub use self::format::Format;
pub use self::response::PartialSuccess;
pub use self::rules::{OtlpRules, RuleCache};

#[cfg(test)]
mod tests;
