//! The order of day, month and year in a date such as `11/03/25`. One line cannot tell it, but a file has only one.

use chrono::{NaiveDate, Utc};
use skald_model::time::{DAY, Timestamp};

use super::LineTime;

/// A year in which every day exists.
const LEAP_YEAR: i32 = 2000;

/// What comes first in a date of numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DateOrder {
    /// Month, day, year.
    Month,
    /// Day, month, year.
    Day,
    /// Year, month, day.
    Year,
}

/// The order that fits the dates of a file best.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inference {
    /// The order.
    pub order: DateOrder,
    /// Whether another order is valid for as many dates, and gives other times.
    pub is_guess: bool,
}

/// A date as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Numbers {
    pub(super) first: u32,
    pub(super) second: u32,
    pub(super) third: Option<u32>,
    pub(super) is_dotted: bool,
}

/// How badly an order fits, by the most important measure first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Misfit {
    invalid: usize,
    in_future: usize,
    /// The sum of the steps between consecutive dates, in days.
    travel: u64,
    /// Whether the last date is not the day on which the file was written.
    is_earlier: bool,
}

impl Numbers {
    /// Returns the orders, the most usual first.
    pub(super) fn usual_orders(self) -> [DateOrder; 3] {
        if self.is_dotted {
            [DateOrder::Day, DateOrder::Year, DateOrder::Month]
        } else {
            [DateOrder::Month, DateOrder::Year, DateOrder::Day]
        }
    }
}

impl LineTime {
    /// Returns `true` if its date depends on a [`DateOrder`].
    pub fn needs_order(&self) -> bool {
        self.numbers.is_some()
    }

    /// Reads its date in `order`, if it needs one. Returns `None` if there is no such date.
    pub fn in_order(self, order: DateOrder) -> Option<Self> {
        let Some(Numbers { first, second, third, .. }) = self.numbers else { return Some(self) };
        let (year, month, day) = match order {
            DateOrder::Month => (third, first, second),
            DateOrder::Day => (third, second, first),
            DateOrder::Year => (Some(first), second, third?),
        };

        let year = year.map(|year| if year < 100 { 2000 + year as i32 } else { year as i32 });
        NaiveDate::from_ymd_opt(year.unwrap_or(LEAP_YEAR), month, day)?;
        Some(Self { year, month, day, ..self })
    }
}

impl DateOrder {
    /// Chooses the order in which the most `times` are valid, before `written_before`, and close to each other.
    pub fn infer(times: impl Iterator<Item = LineTime>, written_before: Timestamp) -> Inference {
        let mut dates: Vec<_> = times.filter(LineTime::needs_order).collect();
        dates.dedup_by_key(|date| date.numbers);
        let Some(first) = dates.first().and_then(|date| date.numbers) else {
            return Inference { order: Self::Month, is_guess: false };
        };

        let mut candidates = first.usual_orders().map(|order| (order.misfit(&dates, written_before), order));
        candidates.sort_by_key(|(misfit, _)| *misfit);
        let [(best, order), others @ ..] = candidates;
        let is_guess = others.iter().any(|(misfit, other)| {
            misfit.invalid == best.invalid
                && dates.iter().any(|date| date.in_order(*other) != date.in_order(order))
        });
        Inference { order, is_guess }
    }

    fn misfit(self, dates: &[LineTime], written_before: Timestamp) -> Misfit {
        let times: Vec<_> =
            dates.iter().filter_map(|date| date.in_order(self)?.resolve(&Utc, written_before)).collect();
        Misfit {
            invalid: dates.len() - times.len(),
            in_future: times.iter().filter(|time| **time > written_before.saturating_add(DAY)).count(),
            travel: times.windows(2).map(|pair| (pair[0] / DAY).abs_diff(pair[1] / DAY)).sum(),
            is_earlier: times.last().is_none_or(|last| *last < written_before.saturating_sub(2 * DAY)),
        }
    }
}
