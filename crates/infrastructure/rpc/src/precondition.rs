//! Keeps two people who edit the same thing from overwriting each other, as HTTP's conditional requests do (RFC 9110).

use skald_model::{Error, Kind, Result};

/// What a change expects of its subject.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Precondition {
    /// Nothing.
    #[default]
    None,
    /// That it does not exist.
    Absent,
    /// That it has this version.
    Version(String),
}

impl Precondition {
    /// Checks the `current` version of `subject`, which is `None` if it does not exist.
    ///
    /// # Errors
    /// `Blocked(412)` if it is not as expected.
    pub fn check(&self, subject: &str, current: Option<&str>) -> Result<()> {
        let problem = match (self, current) {
            (Self::Absent, Some(_)) => "exists already; choose another name",
            (Self::Version(_), None) => "has been deleted in the meantime",
            (Self::Version(expected), Some(current)) if expected != current => {
                "has been changed in the meantime; load it again"
            }
            _ => return Ok(()),
        };
        Err(Error::new(Kind::Blocked(412), format!("{subject} {problem}")))
    }
}
