//! Sprig functions for building lists and maps, and for type reflection.

use skald_gotext::Parameter::{Any, Int, Text};
use skald_gotext::{Arguments, Call, Function, FunctionResult, TemplateError, Value, functions::VARIADIC};

use super::{get_field, list, map, stringify_all, to_fields, to_items, to_json};

/// Each entry gives the name, the minimum and maximum argument count, the argument types, and the body.
pub(in super::super) const COLLECTIONS: &[Function] = &[
    Function::new("tuple", 0, VARIADIC, &[Any], |call, args| list(call, args.iter().cloned())),
    Function::new("append", 2, 2, &[Any], |call, args| {
        list(call, to_items(&args[0]).into_iter().chain([args[1].clone()]))
    }),
    Function::new("prepend", 2, 2, &[Any], |call, args| {
        list(call, [args[1].clone()].into_iter().chain(to_items(&args[0])))
    }),
    Function::new("concat", 0, VARIADIC, &[Any], |call, args| list(call, args.iter().flat_map(to_items))),
    Function::new("without", 1, VARIADIC, &[Any], |call, args| {
        let excluded: Vec<_> = args.iter().skip(1).map(to_json).collect();
        let items = to_items(&args[0]).into_iter().filter(|item| !excluded.contains(&to_json(item)));
        list(call, items)
    }),
    Function::new("all", 0, VARIADIC, &[Any], |_, args| Ok(Value::Bool(args.iter().all(Value::is_truthy)))),
    Function::new("any", 0, VARIADIC, &[Any], |_, args| Ok(Value::Bool(args.iter().any(Value::is_truthy)))),
    Function::new("until", 1, 1, &[Int], |call, args| int_range(call, 0, args.int(0), args.int(0).signum())),
    Function::new("untilStep", 3, 3, &[Int], |call, args| {
        int_range(call, args.int(0), args.int(1), args.int(2))
    }),
    Function::new("seq", 0, VARIADIC, &[Int], seq),
    Function::new("chunk", 2, 2, &[Int, Any], |call, args| {
        let size = usize::try_from(args.int(0))
            .ok()
            .filter(|size| *size > 0)
            .ok_or_else(|| TemplateError::new("size must be positive"))?;
        let chunks: Result<Vec<_>, _> =
            to_items(&args[1]).chunks(size).map(|chunk| list(call, chunk.to_vec())).collect();
        list(call, chunks?)
    }),
    Function::new("values", 1, 1, &[Any], |call, args| list(call, to_fields(&args[0]).into_values())),
    Function::new("pluck", 1, VARIADIC, &[Text, Any], |call, args| {
        list(call, args.iter().skip(1).filter_map(|map| get_field(map, args.text(0))))
    }),
    // `dig KEY... DEFAULT MAP`
    Function::new("dig", 3, VARIADIC, &[Any], |_, args| {
        let key_count = args.len() - 2;
        let default = &args[key_count];
        let root = args[key_count + 1].clone();
        let found = (0..key_count).try_fold(root, |map, key| get_field(&map, args.text(key)));
        Ok(found.unwrap_or_else(|| default.clone()))
    }),
    Function::new("deepCopy", 1, 1, &[Any], |_, args| Ok(args[0].clone())),
    Function::new("pick", 1, VARIADIC, &[Any], |call, args| select_keys(call, args, true)),
    Function::new("omit", 1, VARIADIC, &[Any], |call, args| select_keys(call, args, false)),
    Function::new("kindOf", 1, 1, &[Any], |_, args| Ok(Value::text(reflect_kind(&args[0])))),
    Function::new("kindIs", 2, 2, &[Text, Any], |_, args| {
        Ok(Value::Bool(reflect_kind(&args[1]) == args.text(0)))
    }),
    Function::new("typeIs", 2, 2, &[Text, Any], |_, args| {
        Ok(Value::Bool(args[1].type_name() == args.text(0)))
    }),
    Function::new("deepEqual", 2, 2, &[Any], |_, args| {
        Ok(Value::Bool(to_json(&args[0]) == to_json(&args[1])))
    }),
];

/// `seq END`, `seq START END` or `seq START STEP END`. The end is inclusive.
fn seq<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let start = if args.len() == 1 { 1 } else { args.int(0) };
    let end = args.int(args.len().saturating_sub(1));
    let direction = if end < start { -1 } else { 1 };
    let step = match args.len() {
        1 | 2 => direction,
        3 => args.int(1),
        // Any other number of arguments yields an empty sequence.
        _ => 0,
    };

    let numbers = int_range(call, start, end.saturating_add(direction), step)?;
    Ok(Value::text(stringify_all(call, &to_items(&numbers))?.join(" ")))
}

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

/// `pick MAP KEY...` if `keep` is set, and otherwise `omit MAP KEY...`.
fn select_keys<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>, keep: bool) -> FunctionResult<'a> {
    let keys = stringify_all(call, &args[1..])?;
    let mut fields = to_fields(&args[0]);
    fields.retain(|key, _| keys.contains(key) == keep);
    map(call, fields)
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
