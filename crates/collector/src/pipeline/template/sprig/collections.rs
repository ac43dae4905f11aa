//! Sprig functions for building lists and maps, and for type reflection.

use skald_gotext::Parameter::{Any, Int, Text};
use skald_gotext::{Call, Function, FunctionResult, Value, functions::VARIADIC};

use super::{list, stringify, to_items, to_json};

/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(in super::super) const COLLECTIONS: &[Function] = &[
    Function::new("tuple", 0, VARIADIC, &[Any], |call, a| list(call, a.iter().cloned())),
    Function::new("append", 2, 2, &[Any], |call, a| {
        list(call, to_items(&a[0]).into_iter().chain([a[1].clone()]).collect::<Vec<_>>())
    }),
    Function::new("prepend", 2, 2, &[Any], |call, a| {
        list(call, [a[1].clone()].into_iter().chain(to_items(&a[0])).collect::<Vec<_>>())
    }),
    Function::new("concat", 0, VARIADIC, &[Any], |call, a| {
        list(call, a.iter().flat_map(to_items).collect::<Vec<_>>())
    }),
    Function::new("without", 1, VARIADIC, &[Any], |call, a| {
        let excluded: Vec<_> = a.iter().skip(1).map(to_json).collect();
        let items = to_items(&a[0]).into_iter().filter(|item| !excluded.contains(&to_json(item)));
        list(call, items.collect::<Vec<_>>())
    }),
    Function::new("all", 0, VARIADIC, &[Any], |_, a| Ok(Value::Bool(a.iter().all(Value::is_truthy)))),
    Function::new("any", 0, VARIADIC, &[Any], |_, a| Ok(Value::Bool(a.iter().any(Value::is_truthy)))),
    Function::new("until", 1, 1, &[Int], |call, a| int_range(call, 0, a.int(0), a.int(0).signum())),
    Function::new("untilStep", 3, 3, &[Int], |call, a| int_range(call, a.int(0), a.int(1), a.int(2))),
    Function::new("values", 1, 1, &[Any], |call, a| match &a[0] {
        Value::Map(map) => list(call, map.values().cloned().collect::<Vec<_>>()),
        _ => list(call, vec![]),
    }),
    Function::new("pick", 1, VARIADIC, &[Any], |call, a| filter_keys(call, &a[0], a.get(1..), true)),
    Function::new("omit", 1, VARIADIC, &[Any], |call, a| filter_keys(call, &a[0], a.get(1..), false)),
    Function::new("kindOf", 1, 1, &[Any], |_, a| Ok(Value::text(reflect_kind(&a[0])))),
    Function::new("kindIs", 2, 2, &[Text, Any], |_, a| Ok(Value::Bool(reflect_kind(&a[1]) == a.text(0)))),
    Function::new("typeIs", 2, 2, &[Text, Any], |_, a| Ok(Value::Bool(a[1].type_name() == a.text(0)))),
    Function::new("deepEqual", 2, 2, &[Any], |_, a| Ok(Value::Bool(to_json(&a[0]) == to_json(&a[1])))),
];

/// Returns the integers from `start` to `stop` (exclusive) in increments of `step`, which may be negative.
fn int_range<'a>(call: &mut Call<'_>, start: i64, stop: i64, step: i64) -> FunctionResult<'a> {
    let distance = if step < 0 { start.saturating_sub(stop) } else { stop.saturating_sub(start) };
    let count = match step.unsigned_abs() {
        0 => 0,
        step => u64::try_from(distance).unwrap_or(0).div_ceil(step),
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    call.charge_bytes(count.saturating_mul(size_of::<Value<'_>>()))?;
    Value::list((0..count as i64).map(|index| Value::Int(start + index * step)))
}

/// Returns the map entries whose keys are in `names` if `keep_listed` is set, and otherwise the rest.
fn filter_keys<'a>(
    call: &mut Call<'_>,
    map: &Value<'a>,
    names: Option<&[Value<'a>]>,
    keep_listed: bool,
) -> FunctionResult<'a> {
    let names: Result<Vec<_>, _> =
        names.unwrap_or_default().iter().map(|name| stringify(call, name)).collect();
    let names = names?;
    let Value::Map(map) = map else { return Value::map([]) };
    call.charge_bytes(map.len() * size_of::<(String, Value<'_>)>())?;
    let pairs = map.iter().filter(|(name, _)| names.contains(name) == keep_listed);
    Value::map(pairs.map(|(name, value)| (name.clone(), value.clone())).collect::<Vec<_>>())
}

/// Returns the name of the value's Go `reflect.Kind`.
fn reflect_kind(value: &Value<'_>) -> &'static str {
    match value {
        Value::Nil => "invalid",
        Value::Bool(_) => "bool",
        Value::Int(_) => "int",
        Value::Float(_) => "float64",
        Value::Text(_) => "string",
        Value::Time(_) => "struct",
        Value::Named(_) => "int",
        Value::List(_) => "slice",
        Value::Map(_) | Value::Record(_) => "map",
    }
}
