//! Finds the values of a line from its [template](skald_model::line_template), without parsing it.
//!
//! Two lines of a template differ only in their wildcards. If each of those lies inside a value, both lines have the same
//! keys and the same structure, and each value begins and ends at the same distance from a wildcard.
//!
//! ```text
//! line       {"level":"info","msg":"step 1200","ms":35}
//! template   {"level":"info","msg":"step ◦","ms":◦}
//! layout     level is constant; msg ends with the first wildcard; ms is the second
//! ```

use std::ops::Range;

use skald_model::line_fields::{SpanUse, ValueSpan};
use skald_model::line_template::{HEX_ID, NUMBER};

/// Where the lines of one template have the values that differ between them.
pub(super) struct Layout {
    /// The wildcards up to the last one in a variable.
    wildcards: Vec<Wildcard>,
    variables: Vec<Variable>,
}

#[derive(Clone, Copy)]
struct Wildcard {
    /// The bytes of text between the previous one and this.
    gap: u32,
    is_id: bool,
}

/// A field whose value has a wildcard.
struct Variable {
    field: u32,
    start: Position,
    end: Position,
}

/// A position that is `offset` bytes after the end of the first `wildcards` wildcards.
#[derive(Clone, Copy)]
struct Position {
    wildcards: u32,
    offset: u32,
}

impl Layout {
    /// `spans` are the values of `line`, in order. Returns `None` if another line of the template may have another structure.
    pub(super) fn new(template: &[u8], line: &[u8], spans: &[ValueSpan]) -> Option<Self> {
        let mut wildcards = Vec::new();
        let mut text_start = 0;
        for offset in memchr::memchr2_iter(NUMBER.byte, HEX_ID.byte, template) {
            wildcards
                .push(Wildcard { gap: (offset - text_start) as u32, is_id: template[offset] == HEX_ID.byte });
            text_start = offset + 1;
        }
        let mut ends = Vec::new();
        find_ends(&wildcards, line, &mut ends);
        let bytes = |index: usize| (ends[index] + wildcards[index].gap) as usize..ends[index + 1] as usize;

        let mut variables = Vec::new();
        let mut next = 0;
        for span in spans {
            let first = next;
            while next < wildcards.len() && contains(&span.range, &bytes(next)) {
                next += 1;
            }
            let own = &wildcards[first..next];
            if own.is_empty() {
                continue;
            }
            // An ID may begin with a digit or a letter, which decides whether it is a number.
            if span.is_number && own.iter().any(|wildcard| wildcard.is_id) {
                return None;
            }

            let position = |index: usize, offset: usize| Position {
                wildcards: index as u32,
                offset: offset as u32 - ends[index],
            };
            match span.usage {
                SpanUse::Ignored => {}
                SpanUse::Decoded => return None,
                SpanUse::Verbatim(field) => variables.push(Variable {
                    field,
                    start: position(first, span.range.start),
                    end: position(next, span.range.end),
                }),
            }
        }
        if next < wildcards.len() {
            return None;
        }

        wildcards.truncate(variables.last().map_or(0, |last| last.end.wildcards as usize));
        Some(Self { wildcards, variables })
    }

    /// Returns `true` if the value of `field` differs between the lines.
    pub(super) fn has(&self, field: u32) -> bool {
        self.variables.iter().any(|variable| variable.field == field)
    }

    /// Returns those fields of `line`, which must have the template, and their values. `ends` is a buffer.
    #[inline]
    pub(super) fn values<'a>(
        &'a self,
        line: &'a [u8],
        ends: &'a mut Vec<u32>,
    ) -> impl Iterator<Item = (u32, &'a [u8])> {
        find_ends(&self.wildcards, line, ends);
        self.variables.iter().map(move |Variable { field, start, end }| {
            let [start, end] = [start, end].map(|at| (ends[at.wildcards as usize] + at.offset) as usize);
            (*field, &line[start..end])
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.wildcards.capacity() * size_of::<Wildcard>() + self.variables.capacity() * size_of::<Variable>()
    }
}

/// Sets `ends` to 0 and the offset in `line` at which each of the `wildcards` ends.
#[inline]
fn find_ends(wildcards: &[Wildcard], line: &[u8], ends: &mut Vec<u32>) {
    ends.clear();
    ends.push(0);
    let mut end = 0;
    ends.extend(wildcards.iter().map(|wildcard| {
        end += wildcard.gap as usize;
        let rest = line[end..].iter();
        end += if wildcard.is_id {
            rest.take_while(|byte| byte.is_ascii_hexdigit()).count()
        } else {
            rest.take_while(|byte| byte.is_ascii_digit()).count()
        };
        end as u32
    }));
}

fn contains(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

#[cfg(test)]
mod tests;
