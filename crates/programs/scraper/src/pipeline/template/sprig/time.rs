//! Sprig functions for dates and durations.

use skald_gotext::Parameter::{self, Any, Text};
use skald_gotext::functions::NativeFn;
use skald_gotext::{Call, Function, FunctionResult, TemplateError, Time, Value, layout};
use skald_literals::units;
use skald_model::time::SECOND;

use super::text;

/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(in super::super) const TIME: &[Function] = &[
    Function::new("htmlDate", 1, 1, &[Any], |call, args| format(call, "2006-01-02", &args[0], "UTC")),
    Function::new("htmlDateInZone", 2, 2, &[Any, Text], |call, args| {
        format(call, "2006-01-02", &args[0], args.text(1))
    }),
    Function::new("dateInZone", 3, 3, &[Text, Any, Text], DATE_IN_ZONE),
    Function::new("date_in_zone", 3, 3, &[Text, Any, Text], DATE_IN_ZONE),
    Function::new("dateModify", 2, 2, &[Text, Parameter::Time], MODIFY),
    Function::new("date_modify", 2, 2, &[Text, Parameter::Time], MODIFY),
    Function::new("mustDateModify", 2, 2, &[Text, Parameter::Time], MUST_MODIFY),
    Function::new("mustToDate", 2, 2, &[Text], |_, args| {
        let time = layout::parse(args.text(0), args.text(1), chrono_tz::UTC);
        time.map(Value::Time).ok_or_else(|| {
            TemplateError::new(format!("cannot parse {:?} as {:?}", args.text(1), args.text(0)))
        })
    }),
    Function::new("duration", 1, 1, &[Any], |_, args| {
        text(units::format_go_duration(args.int(0).saturating_mul(SECOND)))
    }),
    Function::new("ago", 1, 1, &[Any], |call, args| {
        let seconds = call.now().seconds.saturating_sub(to_time(call, &args[0]).seconds);
        text(units::format_go_duration(seconds.saturating_mul(SECOND)))
    }),
];

const DATE_IN_ZONE: NativeFn = |call, args| format(call, args.text(0), &args[1], args.text(2));

/// Returns the time unchanged if the duration is invalid.
const MODIFY: NativeFn = |call, args| MUST_MODIFY(call, args).or(Ok(Value::Time(args.time(1))));

const MUST_MODIFY: NativeFn = |_, args| {
    let nanos = args.time(1).unix_nanos() + i128::from(units::parse_go_duration(args.text(0))?);
    Ok(Value::Time(Time { zone: args.time(1).zone, ..Time::from_nanos(nanos) }))
};

/// Formats a time in the given zone, or in UTC if that is unknown.
fn format<'a>(call: &Call<'_>, layout: &str, time: &Value<'_>, zone: &str) -> FunctionResult<'a> {
    let zone = layout::load_zone(zone).unwrap_or(chrono_tz::UTC);
    text(layout::format(&Time { zone, ..to_time(call, time) }, layout))
}

/// Accepts a time or Unix seconds. Anything else stands for the current time.
fn to_time(call: &Call<'_>, value: &Value<'_>) -> Time {
    match value {
        Value::Time(time) => *time,
        Value::Int(seconds) => Time::from_nanos(i128::from(*seconds) * i128::from(SECOND)),
        _ => call.now(),
    }
}
