//! The built-in functions of Go's `text/template`.

use super::Parameter::{Any, Text};
use super::{Arguments, Call, Function, FunctionResult, VARIADIC};
use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::error::TemplateError;
use crate::value::Value;
use crate::{escape, printf};

/// The built-in functions, available in every Go template.
///
/// See [`Function::new`] for the columns of the table.
pub const GO: &[Function] = &[
    Function::short_circuit("and", false),
    Function::short_circuit("or", true),
    Function::new("not", 1, 1, &[Any], |_, a| Ok(Value::Bool(!a[0].is_truthy()))),
    Function::new("len", 1, 1, &[Any], |_, a| len(&a[0])),
    Function::new("index", 1, VARIADIC, &[Any], |_, a| index(a)),
    Function::new("slice", 1, 4, &[Any], slice),
    Function::new("print", 0, VARIADIC, &[Any], |call, a| Ok(print(call, a, b"")?.into())),
    Function::new("println", 0, VARIADIC, &[Any], |call, a| Ok(print(call, a, b"\n")?.into())),
    Function::new("printf", 1, VARIADIC, &[Text, Any], |call, a| {
        let mut out = call.buffer();
        printf::sprintf(a.bytes(0), &a[1..], &mut out)?;
        Ok(out.into())
    }),
    Function::new("html", 0, VARIADIC, &[Any], |call, a| {
        let mut out = call.buffer();
        escape::html(print(call, a, b"")?.as_bytes(), &mut out)?;
        Ok(out.into())
    }),
    Function::new("js", 0, VARIADIC, &[Any], |call, a| {
        let mut out = call.buffer();
        escape::js(&String::from_utf8_lossy(print(call, a, b"")?.as_bytes()), &mut out)?;
        Ok(out.into())
    }),
    Function::new("urlquery", 0, VARIADIC, &[Any], |call, a| {
        let mut out = call.buffer();
        escape::url_query(print(call, a, b"")?.as_bytes(), &mut out)?;
        Ok(out.into())
    }),
    Function::new("eq", 1, VARIADIC, &[Any], |call, a| {
        let (first, others) = a.0.split_first().ok_or_else(|| TemplateError::new(MISSING_ARGUMENT))?;
        if others.is_empty() {
            return Err(TemplateError::new(MISSING_ARGUMENT));
        }
        for other in others {
            if equal(call, first, other)? {
                return Ok(Value::Bool(true));
            }
        }
        Ok(Value::Bool(false))
    }),
    Function::new("ne", 2, 2, &[Any], |call, a| Ok(Value::Bool(!equal(call, &a[0], &a[1])?))),
    Function::new("lt", 2, 2, &[Any], |_, a| Ok(Value::Bool(less(&a[0], &a[1])?))),
    Function::new("le", 2, 2, &[Any], |call, a| {
        Ok(Value::Bool(less(&a[0], &a[1])? || equal(call, &a[0], &a[1])?))
    }),
    Function::new("gt", 2, 2, &[Any], |call, a| {
        Ok(Value::Bool(!(less(&a[0], &a[1])? || equal(call, &a[0], &a[1])?)))
    }),
    Function::new("ge", 2, 2, &[Any], |_, a| Ok(Value::Bool(!less(&a[0], &a[1])?))),
];

const MISSING_ARGUMENT: &str = "missing argument for comparison";
const BAD_COMPARISON_TYPE: &str = "invalid type for comparison";
const BAD_COMPARISON: &str = "incompatible types for comparison";

fn len<'a>(value: &Value<'a>) -> FunctionResult<'a> {
    Ok(Value::Int(match value {
        Value::Text(text) => text.bytes().len(),
        Value::List(list) => list.len(),
        Value::Map(map) => map.len(),
        Value::Nil => return Err(TemplateError::new("len of nil pointer")),
        other => return Err(TemplateError::new(format!("len of type {}", other.type_name()))),
    } as i64))
}

fn index<'a>(args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let mut value = args[0].clone();
    for key in &args[1..] {
        let checked_index = |len: usize| match key {
            Value::Int(i) => usize::try_from(*i)
                .ok()
                .filter(|p| *p < len)
                .ok_or_else(|| TemplateError::new(format!("index out of range: {i}"))),
            Value::Nil => Err(TemplateError::new("cannot index slice/array with nil")),
            other => {
                Err(TemplateError::new(format!("cannot index slice/array with type {}", other.type_name())))
            }
        };
        value = match &value {
            Value::Text(text) => Value::Int(i64::from(text.bytes()[checked_index(text.bytes().len())?])),
            Value::List(list) => list[checked_index(list.len())?].clone(),
            Value::Map(map) => match key {
                Value::Text(key) => map.get(key.as_str()).cloned().unwrap_or(Value::Nil),
                other => {
                    return Err(TemplateError::new(format!(
                        "value has type {}; should be string",
                        other.type_name()
                    )));
                }
            },
            Value::Nil => return Err(TemplateError::new("index of nil pointer")),
            other => {
                return Err(TemplateError::new(format!("can't index item of type {}", other.type_name())));
            }
        };
    }
    Ok(value)
}

fn slice<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let len = match &args[0] {
        Value::Text(text) => text.bytes().len(),
        Value::List(list) => list.len(),
        Value::Nil => return Err(TemplateError::new("slice of untyped nil")),
        other => return Err(TemplateError::new(format!("can't slice item of type {}", other.type_name()))),
    };
    if args.len() == 4 && matches!(args[0], Value::Text(_)) {
        return Err(TemplateError::new("cannot 3-index slice a string"));
    }
    let mut bounds = [0, len];
    for (bound, value) in bounds.iter_mut().zip(&args[1..]) {
        let Value::Int(i) = value else {
            return Err(TemplateError::new(format!(
                "cannot index slice/array with type {}",
                value.type_name()
            )));
        };
        let index = usize::try_from(*i).ok().filter(|i| *i <= len);
        *bound = index.ok_or_else(|| TemplateError::new(format!("index out of range: {i}")))?;
    }
    let [from, to] = bounds;
    if from > to {
        return Err(TemplateError::new(format!("invalid slice index: {from} > {to}")));
    }
    match &args[0] {
        Value::List(list) => {
            call.charge_bytes((to - from) * size_of::<Value<'_>>())?;
            Value::list(list[from..to].iter().cloned())
        }
        _ => Ok(Value::bytes(args.bytes(0)[from..to].to_vec())),
    }
}

/// Implements `print` (`end` is empty) and `println`. `print` puts a space between two operands only if
/// neither is a string; `println` always does.
fn print<'c>(
    call: &'c Call<'_>,
    args: Arguments<'_, '_>,
    end: &[u8],
) -> Result<BoundedBuffer<'c>, BudgetExceeded> {
    let mut out = call.buffer();
    for (i, value) in args.iter().enumerate() {
        let next_to_string =
            i > 0 && (matches!(value, Value::Text(_)) || matches!(args[i - 1], Value::Text(_)));
        if i > 0 && (!end.is_empty() || !next_to_string) {
            out.push(b" ")?;
        }
        value.print_operand(&mut out)?;
    }
    out.push(end)?;
    Ok(out)
}

fn equal(call: &Call<'_>, a: &Value<'_>, b: &Value<'_>) -> Result<bool, TemplateError> {
    Ok(match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => a == b,
        (Value::Int(a), Value::Int(b)) => a == b,
        (Value::Named(a), Value::Named(b)) => a.number == b.number,
        (Value::Named(named), Value::Int(i)) | (Value::Int(i), Value::Named(named)) => named.number == *i,
        (Value::Float(a), Value::Float(b)) => a == b,
        (Value::Text(a), Value::Text(b)) => a.bytes() == b.bytes(),
        (Value::Time(a), Value::Time(b)) => a == b,
        (Value::Nil, Value::Nil) => true,
        (Value::Nil, _) | (_, Value::Nil) => false,
        (Value::List(_) | Value::Map(_), _) | (_, Value::List(_) | Value::Map(_)) => {
            let mut printed = call.buffer();
            a.print(&mut printed)?;
            let printed = String::from_utf8_lossy(printed.as_bytes());
            return Err(TemplateError::new(format!("non-comparable type {printed}: {}", a.type_name())));
        }
        _ => return Err(TemplateError::new(BAD_COMPARISON)),
    })
}

fn less(a: &Value<'_>, b: &Value<'_>) -> Result<bool, TemplateError> {
    Ok(match (a, b) {
        (Value::Int(a), Value::Int(b)) => a < b,
        (Value::Named(a), Value::Named(b)) => a.number < b.number,
        (Value::Named(a), Value::Int(b)) => a.number < *b,
        (Value::Int(a), Value::Named(b)) => *a < b.number,
        (Value::Float(a), Value::Float(b)) => a < b,
        (Value::Text(a), Value::Text(b)) => a.bytes() < b.bytes(),
        (
            Value::Int(_) | Value::Float(_) | Value::Text(_),
            Value::Int(_) | Value::Float(_) | Value::Text(_),
        ) => return Err(TemplateError::new(BAD_COMPARISON)),
        _ => return Err(TemplateError::new(BAD_COMPARISON_TYPE)),
    })
}
