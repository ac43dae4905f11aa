//! Template functions for Prometheus alert labels and annotations.

use skald_literals::units;

use super::Parameter::{Any, Text};
use super::sprig::title;
use super::strings::{lower, upper};
use super::{Arguments, Call, Function, FunctionResult, VARIADIC};
use crate::error::TemplateError;
use crate::value::{Time, Value};
use crate::{escape, number, printf};

/// The Prometheus template functions that need neither regular expressions nor queries.
///
/// Each row has the name, the minimum and maximum argument count, the parameter types (the last one repeats) and the
/// implementation.
pub const PROMETHEUS: &[Function] = &[
    // Strings.
    Function::new("title", 1, 1, &[Text], |_, args| Ok(Value::text(title(args.text(0))))),
    Function::new("toUpper", 1, 1, &[Text], |_, args| Ok(upper(args.bytes(0)))),
    Function::new("toLower", 1, 1, &[Text], |_, args| Ok(lower(args.bytes(0)))),
    Function::new("safeHtml", 1, 1, &[Text], |_, args| Ok(args[0].clone())),
    Function::new("stripPort", 1, 1, &[Text], |_, args| Ok(Value::text(strip_port(args.text(0)).to_owned()))),
    Function::new("stripDomain", 1, 1, &[Text], |_, args| Ok(Value::text(strip_domain(args.text(0))))),
    Function::new("urlQueryEscape", 1, 1, &[Text], |call, args| {
        call.write(|out| escape::url_query(args.bytes(0), out))
    }),
    Function::new("args", 0, VARIADIC, &[Any], |_, args| {
        Value::map(args.iter().enumerate().map(|(i, value)| (format!("arg{i}"), value.clone())))
    }),
    Function::new("graphLink", 1, 1, &[Text], |call, args| expression_link(call, args, b"&g0.tab=0")),
    Function::new("tableLink", 1, 1, &[Text], |call, args| expression_link(call, args, b"&g0.tab=1")),
    // Numbers.
    Function::new("humanize", 1, 1, &[Any], |call, args| {
        let Scaled { value, prefix } = scale(to_float(&args[0])?, 1000.0, &LARGE_PREFIXES, &SMALL_PREFIXES);
        format_with_unit(call, value, prefix)
    }),
    Function::new("humanize1024", 1, 1, &[Any], |call, args| {
        let Scaled { value, prefix } = scale(to_float(&args[0])?, 1024.0, &BINARY_PREFIXES, &[]);
        format_with_unit(call, value, prefix)
    }),
    Function::new("humanizePercentage", 1, 1, &[Any], |call, args| {
        format_with_unit(call, to_float(&args[0])? * 100.0, "%")
    }),
    Function::new("humanizeDuration", 1, 1, &[Any], |call, args| {
        humanize_duration(call, to_float(&args[0])?)
    }),
    // Timestamps.
    Function::new("humanizeTimestamp", 1, 1, &[Any], |call, args| match to_float(&args[0])? {
        seconds if seconds.is_finite() => to_time(seconds),
        seconds => format_with_unit(call, seconds, ""),
    }),
    Function::new("toTime", 1, 1, &[Any], |_, args| to_time(to_float(&args[0])?)),
    Function::new("toDuration", 1, 1, &[Any], |_, args| {
        Ok(Value::text(units::format_go_duration((to_float(&args[0])? * 1e9) as i64)))
    }),
    Function::new("parseDuration", 1, 1, &[Text], |_, args| {
        Ok(Value::Float(units::parse_prometheus_duration(args.text(0))? as f64 / 1e9))
    }),
    Function::new("now", 0, 0, &[], |call, _| Ok(Value::Float(call.now().unix_nanos() as f64 / 1e9))),
];

/// Unit prefixes. Adjacent prefixes differ by a factor of 1000 (1024 for the binary ones).
const LARGE_PREFIXES: [&str; 8] = ["k", "M", "G", "T", "P", "E", "Z", "Y"];
const SMALL_PREFIXES: [&str; 8] = ["m", "u", "n", "p", "f", "a", "z", "y"];
const BINARY_PREFIXES: [&str; 8] = ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"];

/// Converts a value to a float. Like Prometheus, also parses strings.
fn to_float(value: &Value<'_>) -> Result<f64, TemplateError> {
    match value {
        Value::Text(text) => Ok(units::parse_go_float(text.as_str())?),
        Value::Int(_) | Value::Float(_) => Ok(number::to_float(value)),
        other => Err(TemplateError::new(format!("can't convert {} to float", other.type_name()))),
    }
}

/// A number with a unit prefix.
struct Scaled {
    value: f64,
    prefix: &'static str,
}

/// Scales `value` into the range `1..base`, as far as the prefixes allow.
fn scale(mut value: f64, base: f64, large: &[&'static str], small: &[&'static str]) -> Scaled {
    let mut prefix = "";
    if value == 0.0 || !value.is_finite() {
        return Scaled { value, prefix };
    }

    if value.abs() >= 1.0 {
        for next in large {
            if value.abs() < base {
                break;
            }
            value /= base;
            prefix = next;
        }
    } else {
        for next in small {
            if value.abs() >= 1.0 {
                break;
            }
            value *= base;
            prefix = next;
        }
    }
    Scaled { value, prefix }
}

/// Formats `value` with four significant digits, followed by `unit`.
fn format_with_unit<'a>(call: &Call<'_>, value: f64, unit: &str) -> FunctionResult<'a> {
    let mut out = call.buffer();
    printf::sprintf(b"%.4g", &[Value::Float(value)], &mut out)?;
    out.push(unit.as_bytes())?;
    Ok(out.into())
}

fn humanize_duration<'a>(call: &Call<'_>, seconds: f64) -> FunctionResult<'a> {
    if !seconds.is_finite() {
        return format_with_unit(call, seconds, "");
    }
    if seconds.abs() < 1.0 {
        let Scaled { value, prefix } = scale(seconds, 1000.0, &[], &SMALL_PREFIXES);
        return format_with_unit(call, value, &format!("{prefix}s"));
    }
    let whole_seconds = seconds.abs() as u64;
    if whole_seconds < 60 {
        return format_with_unit(call, seconds, "s");
    }

    let sign = if seconds < 0.0 { "-" } else { "" };
    let days = whole_seconds / 86_400;
    let hours = whole_seconds / 3600 % 24;
    let minutes = whole_seconds / 60 % 60;

    let mut text = sign.to_owned();
    if days > 0 {
        text += &format!("{days}d ");
    }
    if days > 0 || hours > 0 {
        text += &format!("{hours}h ");
    }
    Ok(Value::text(format!("{text}{minutes}m {}s", whole_seconds % 60)))
}

fn to_time<'a>(seconds: f64) -> FunctionResult<'a> {
    let nanos = seconds * 1e9;
    if !nanos.is_finite() || nanos.abs() > i64::MAX as f64 {
        return Err(TemplateError::new(format!(
            "{seconds} cannot be represented as a nanoseconds timestamp since it overflows int64"
        )));
    }
    Ok(Value::Time(Time::from_nanos(nanos as i128)))
}

/// Removes the port from `host:80` or `[::1]:80`. The end of an IPv6 address such as `::1` is not taken for a port.
fn strip_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !name.ends_with(':') => {
            name.strip_circumfix('[', ']').unwrap_or(name)
        }
        _ => host,
    }
}

/// Strips the domain from a hostname and keeps the port. IP addresses are returned unchanged.
fn strip_domain(host: &str) -> String {
    let (name, port_suffix) = host.split_at(host.rfind(':').unwrap_or(host.len()));
    if name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok() {
        return host.to_owned();
    }
    let first = name.split('.').next().unwrap_or_default();
    format!("{first}{port_suffix}")
}

fn expression_link<'a>(call: &Call<'_>, args: Arguments<'_, '_>, tab: &[u8]) -> FunctionResult<'a> {
    let mut out = call.buffer();
    out.push(b"/graph?g0.expr=")?;
    escape::url_query(args.bytes(0), &mut out)?;
    out.push(tab)?;
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Budget, Functions, Host, Meter, Template, functions};

    const ALL: Functions = Functions(&[functions::GO, PROMETHEUS]);

    struct TestHost;

    impl Host for TestHost {
        fn now(&self) -> i64 {
            1_500_000_000
        }
        fn call<'a>(&'a self, _: &'static str, _: &mut Call<'_>, _: Arguments<'_, 'a>) -> FunctionResult<'a> {
            Err(TemplateError::new("no host"))
        }
    }

    #[track_caller]
    fn check(action: &str, expected: &str) {
        let template = Template::parse("t", &format!("{{{{ {action} }}}}"), ALL).unwrap();
        let mut meter = Meter::new(Budget { steps: 1000, depth: 10, bytes: 1000 });
        let mut out = vec![];
        template.execute(&Value::Nil, &TestHost, &mut meter, &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), expected, "{action}");
    }

    #[test]
    fn humanizes_numbers() {
        for (action, expected) in [
            ("humanize 0", "0"),
            ("humanize 0.0012", "1.2m"),
            ("humanize 1234567", "1.235M"),
            ("humanize \"2500\"", "2.5k"),
            ("humanize1024 1048576", "1Mi"),
            ("humanize1024 0.5", "0.5"),
            ("humanizePercentage 0.1234567", "12.35%"),
        ] {
            check(action, expected);
        }
    }

    #[test]
    fn formats_durations_and_timestamps() {
        for (action, expected) in [
            ("humanizeDuration 0", "0s"),
            ("humanizeDuration 0.0025", "2.5ms"),
            ("humanizeDuration 59.5", "59.5s"),
            ("humanizeDuration 61", "1m 1s"),
            ("humanizeDuration 90061", "1d 1h 1m 1s"),
            ("humanizeDuration -3600", "-1h 0m 0s"),
            ("humanizeTimestamp 1700000000.5", "2023-11-14 22:13:20.5 +0000 UTC"),
            ("toDuration 90", "1m30s"),
            ("parseDuration \"1h30m\"", "5400"),
            ("now", "1.5"),
        ] {
            check(action, expected);
        }
    }

    #[test]
    fn strips_hosts_and_builds_links() {
        for (action, expected) in [
            ("stripPort \"db.example.com:80\"", "db.example.com"),
            ("stripPort \"[::1]:80\"", "::1"),
            ("stripDomain \"db.example.com:80\"", "db:80"),
            ("stripDomain \"10.0.0.1:80\"", "10.0.0.1:80"),
            ("graphLink \"up == 0\"", "/graph?g0.expr=up+%3D%3D+0&g0.tab=0"),
        ] {
            check(action, expected);
        }
    }
}
