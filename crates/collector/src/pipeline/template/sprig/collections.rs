//! Sprig functions for building lists and maps, and for type reflection.

use skald_gotext::Parameter::{Any, Int, Text};
use skald_gotext::{Call, Function, FunctionResult, TemplateError, Value, functions::VARIADIC};

use super::{get_field, list, stringify, to_fields, to_items, to_json};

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
    Function::new("seq", 0, VARIADIC, &[Int], |call, a| {
        let (start, end) =
            if a.len() == 1 { (1, a.int(0)) } else { (a.int(0), a.int(a.len().saturating_sub(1))) };
        let direction = if end < start { -1 } else { 1 };
        let step = match a.len() {
            1 | 2 => direction,
            3 => a.int(1),
            _ => 0,
        };
        let numbers = to_items(&int_range(call, start, end.saturating_add(direction), step)?);
        let numbers: Result<Vec<_>, _> = numbers.iter().map(|number| stringify(call, number)).collect();
        Ok(Value::text(numbers?.join(" ")))
    }),
    Function::new("chunk", 2, 2, &[Int, Any], |call, a| {
        let size = usize::try_from(a.int(0))
            .ok()
            .filter(|size| *size > 0)
            .ok_or_else(|| TemplateError::new("size must be positive"))?;
        let chunks: Result<Vec<_>, _> =
            to_items(&a[1]).chunks(size).map(|chunk| list(call, chunk.to_vec())).collect();
        list(call, chunks?)
    }),
    Function::new("values", 1, 1, &[Any], |call, a| list(call, to_fields(&a[0]).into_values())),
    Function::new("pluck", 1, VARIADIC, &[Text, Any], |call, a| {
        list(call, a.iter().skip(1).filter_map(|map| get_field(map, a.text(0))))
    }),
    // `dig KEY... DEFAULT MAP`
    Function::new("dig", 3, VARIADIC, &[Any], |_, a| {
        let found =
            (0..a.len() - 2).try_fold(a[a.len() - 1].clone(), |map, key| get_field(&map, a.text(key)));
        Ok(found.unwrap_or_else(|| a[a.len() - 2].clone()))
    }),
    Function::new("deepCopy", 1, 1, &[Any], |_, a| Ok(a[0].clone())),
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
    let mut fields = to_fields(map);
    fields.retain(|name, _| names.contains(name) == keep_listed);
    super::map(call, fields)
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
