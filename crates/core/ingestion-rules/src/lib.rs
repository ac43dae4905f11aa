//! Masks, drops and samples entries by a tenant's [`IngestionRule`](skald_model::limits::IngestionRule)s, and masks
//! [`credentials`].
//!
//! The distributor applies a [`RuleSet`] to each batch. An [`Evaluator`] applies it to single entries.
//!
//! # Guarantees
//!
//! - The outcome depends only on the rules and the push, so a push that is sent again is still stored once.
//! - Each rule sees the entry as it was pushed, and not as another rule has masked it.
//! - No buffer of the resulting batch holds the text that was masked or dropped.
//!
//! The crate does no I/O. It never changes the labels of a stream.
//!
//! # Example
//!
//! ```
//! use skald_ingestion_rules::{Evaluator, Outcome, RuleSet};
//! use skald_model::Labels;
//!
//! let mask_credentials = true;
//! let rules = RuleSet::new(&[], mask_credentials)?;
//! let mut evaluator = Evaluator::new(&rules);
//! evaluator.start_stream(&Labels::from_pairs([("app", "train")]));
//!
//! let outcome = evaluator.evaluate(0, b"user=ada password=hunter2", Labels::empty().as_ref());
//! let Outcome::Mask { line, .. } = outcome else { panic!("expected a mask") };
//! assert_eq!(line, b"user=ada password=<masked>");
//! # Ok::<(), skald_ingestion_rules::InvalidRule>(())
//! ```

mod batch;
pub mod credentials;
mod evaluate;
mod regex_mask;
mod reports;
mod rules;
mod spans;

pub use batch::Applied;
pub use evaluate::{Count, Evaluator, Outcome};
pub use regex_mask::groups_miss_the_secret;
pub use rules::{InvalidRule, Rule, RuleSet};
pub use spans::MASK;

#[cfg(test)]
mod tests;
