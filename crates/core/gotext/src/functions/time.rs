//! The methods of Go's `time.Time` that templates can call, such as `{{ now.Year }}`.

use chrono::{Datelike, Timelike};

use super::Parameter::{Text, Time as Timestamp};
use super::{Arguments, Function, FunctionResult};
use crate::error::TemplateError;
use crate::layout::{self, MONTHS, WEEKDAYS};
use crate::value::{Named, Time, Value};

/// The first argument of each method is the receiver.
const METHODS: &[Function] = &[
    Function::method("Year", &[Timestamp], |_, args| component(args, |t| Value::Int(t.year().into()))),
    Function::method("Month", &[Timestamp], |_, args| {
        component(args, |t| named("time.Month", &MONTHS, t.month0(), 1))
    }),
    Function::method("Day", &[Timestamp], |_, args| component(args, |t| Value::Int(t.day().into()))),
    Function::method("Weekday", &[Timestamp], |_, args| {
        component(args, |t| named("time.Weekday", &WEEKDAYS, t.weekday().num_days_from_sunday(), 0))
    }),
    Function::method("YearDay", &[Timestamp], |_, args| component(args, |t| Value::Int(t.ordinal().into()))),
    Function::method("Hour", &[Timestamp], |_, args| component(args, |t| Value::Int(t.hour().into()))),
    Function::method("Minute", &[Timestamp], |_, args| component(args, |t| Value::Int(t.minute().into()))),
    Function::method("Second", &[Timestamp], |_, args| component(args, |t| Value::Int(t.second().into()))),
    Function::method("Nanosecond", &[Timestamp], |_, args| Ok(Value::Int(args.time(0).nanos.into()))),
    Function::method("Unix", &[Timestamp], |_, args| Ok(Value::Int(args.time(0).seconds))),
    Function::method("UnixMilli", &[Timestamp], |_, args| Ok(since_epoch(args, 1_000_000))),
    Function::method("UnixMicro", &[Timestamp], |_, args| Ok(since_epoch(args, 1_000))),
    Function::method("UnixNano", &[Timestamp], |_, args| Ok(since_epoch(args, 1))),
    Function::method("IsZero", &[Timestamp], |_, args| {
        Ok(Value::Bool(args.time(0).unix_nanos() == Time::ZERO.unix_nanos()))
    }),
    Function::method("UTC", &[Timestamp], |_, args| {
        Ok(Value::Time(Time { zone: chrono_tz::UTC, ..args.time(0) }))
    }),
    Function::method("String", &[Timestamp], |_, args| {
        Ok(Value::text(layout::format_default(&args.time(0))))
    }),
    Function::method("Format", &[Timestamp, Text], |_, args| {
        Ok(Value::text(layout::format(&args.time(0), args.text(1))))
    }),
    Function::method("Before", &[Timestamp, Timestamp], |_, args| {
        Ok(Value::Bool(args.time(0).unix_nanos() < args.time(1).unix_nanos()))
    }),
    Function::method("After", &[Timestamp, Timestamp], |_, args| {
        Ok(Value::Bool(args.time(0).unix_nanos() > args.time(1).unix_nanos()))
    }),
    Function::method("Equal", &[Timestamp, Timestamp], |_, args| {
        Ok(Value::Bool(args.time(0).unix_nanos() == args.time(1).unix_nanos()))
    }),
];

/// Looks up a `time.Time` method by name.
pub(crate) fn time_method(name: &str) -> Option<&'static Function> {
    METHODS.iter().find(|method| method.name == name)
}

/// Extracts a date or clock component from the receiver, in its time zone.
fn component<'a>(
    args: Arguments<'_, 'a>,
    extract: fn(&chrono::NaiveDateTime) -> Value<'a>,
) -> FunctionResult<'a> {
    let local = layout::to_local(&args.time(0)).ok_or_else(|| TemplateError::new("time out of range"))?;
    Ok(extract(&local.naive_local()))
}

/// Returns the enum value at `index` of `names`. Go numbers months from 1 and weekdays from 0, which
/// `first_number` selects.
fn named<'a>(type_name: &'static str, names: &[&'static str], index: u32, first_number: i64) -> Value<'a> {
    let name = names.get(index as usize).copied().unwrap_or_default();
    Value::Named(Named { number: i64::from(index) + first_number, name, type_name })
}

fn since_epoch<'a>(args: Arguments<'_, 'a>, unit_nanos: i128) -> Value<'a> {
    Value::Int(args.time(0).unix_nanos().div_euclid(unit_nanos) as i64)
}
