//! Exceptions to the literals that a filter requires.

use std::ops::BitOr;

use crate::ansi;

const KELVIN_SIGN: &[u8] = "\u{212a}".as_bytes();
const LONG_S: &[u8] = "\u{17f}".as_bytes();

/// A *hazard* is something in a line that lets it pass a filter without containing the filter's text.
///
/// `(?i)disk` requires `disk` in the lowercased line, unless the line spells it `diſk`. Such lines are rare, so an index
/// records where they are, and prunes everywhere else. The discriminants are stored in indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Hazard {
    /// The Kelvin sign or the long s, the only other characters that equal an ASCII letter if case is ignored.
    UnicodeCase = 0,
    /// An escape sequence, which `decolorize` removes.
    Escape = 1,
    /// An escape sequence inside a run of letters and digits, whose parts `decolorize` joins.
    SplitToken = 2,
}

/// A set of hazards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Hazards(u8);

impl Hazard {
    /// All hazards, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::UnicodeCase, Self::Escape, Self::SplitToken];

    /// Returns `false` if none of the concatenated `lines` has the hazard.
    pub fn may_occur_in(self, lines: &[u8]) -> bool {
        match self {
            Self::UnicodeCase => memchr::memchr2_iter(KELVIN_SIGN[0], LONG_S[0], lines).any(|offset| {
                lines[offset..].starts_with(KELVIN_SIGN) || lines[offset..].starts_with(LONG_S)
            }),
            Self::Escape | Self::SplitToken => ansi::has_escape(lines),
        }
    }

    /// Returns `true` if one `line` has the hazard.
    pub fn occurs_in(self, line: &[u8]) -> bool {
        self.may_occur_in(line) && (self != Self::SplitToken || has_split_token(line))
    }
}

fn has_split_token(line: &[u8]) -> bool {
    let mut is_in_token = false;
    let mut is_split = false;
    ansi::for_each_text(line, |text| {
        if let (Some(first), Some(last)) = (text.first(), text.last()) {
            is_split |= is_in_token && first.is_ascii_alphanumeric();
            // In JSON, a backslash and what follows it can spell a letter.
            is_in_token = last.is_ascii_alphanumeric() || *last == b'\\';
        }
    });
    is_split
}

impl Hazards {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Iterates over the hazards in the set.
    pub fn iter(self) -> impl Iterator<Item = Hazard> {
        Hazard::ALL.into_iter().filter(move |hazard| self.0 & Self::from(*hazard).0 != 0)
    }
}

impl From<Hazard> for Hazards {
    fn from(hazard: Hazard) -> Self {
        Self(1 << hazard as u8)
    }
}

impl BitOr for Hazards {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
