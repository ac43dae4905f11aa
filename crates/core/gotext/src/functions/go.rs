//! The built-in functions of Go's `text/template`.

use super::Parameter::{Any, Text};
use super::{Arguments, Call, Function, FunctionResult, VARIADIC};
use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::error::TemplateError;
use crate::value::Value;
use crate::{escape, printf};

/// The built-in functions, available in every Go template.
///
/// Each row has the name, the minimum and maximum argument count, the parameter types (the last one repeats) and the
/// implementation.
pub const GO: &[Function] = &[
    // `and` stops at its first false argument, and `or` at its first true one.
    Function::short_circuit("and", false),
    Function::short_circuit("or", true),
    Function::new("not", 1, 1, &[Any], |_, args| Ok(Value::Bool(!args[0].is_truthy()))),
    Function::new("len", 1, 1, &[Any], |_, args| len(&args[0])),
    Function::new("index", 1, VARIADIC, &[Any], |_, args| index(args)),
    Function::new("slice", 1, 4, &[Any], slice),
    Function::new("print", 0, VARIADIC, &[Any], |call, args| Ok(print(call, args)?.into())),
    Function::new("println", 0, VARIADIC, &[Any], println),
    Function::new("printf", 1, VARIADIC, &[Text, Any], |call, args| {
        call.write(|out| printf::sprintf(args.bytes(0), &args[1..], out))
    }),
    Function::new("html", 0, VARIADIC, &[Any], |call, args| {
        call.write(|out| escape::html(print(call, args)?.as_bytes(), out))
    }),
    Function::new("js", 0, VARIADIC, &[Any], |call, args| {
        call.write(|out| escape::js(&String::from_utf8_lossy(print(call, args)?.as_bytes()), out))
    }),
    Function::new("urlquery", 0, VARIADIC, &[Any], |call, args| {
        call.write(|out| escape::url_query(print(call, args)?.as_bytes(), out))
    }),
    Function::new("eq", 1, VARIADIC, &[Any], equals_any),
    Function::new("ne", 2, 2, &[Any], |call, args| Ok(Value::Bool(!equal(call, &args[0], &args[1])?))),
    Function::new("lt", 2, 2, &[Any], |_, args| Ok(Value::Bool(less(&args[0], &args[1])?))),
    Function::new("le", 2, 2, &[Any], |call, args| {
        Ok(Value::Bool(less(&args[0], &args[1])? || equal(call, &args[0], &args[1])?))
    }),
    Function::new("gt", 2, 2, &[Any], |call, args| {
        Ok(Value::Bool(!(less(&args[0], &args[1])? || equal(call, &args[0], &args[1])?)))
    }),
    Function::new("ge", 2, 2, &[Any], |_, args| Ok(Value::Bool(!less(&args[0], &args[1])?))),
];

const MISSING_ARGUMENT: &str = "missing argument for comparison";
const BAD_COMPARISON_TYPE: &str = "invalid type for comparison";
const BAD_COMPARISON: &str = "incompatible types for comparison";

fn len<'a>(value: &Value<'a>) -> FunctionResult<'a> {
    let len = match value {
        Value::Text(text) => text.bytes().len(),
        Value::List(list) => list.len(),
        Value::Map(map) => map.len(),
        Value::Nil => return Err(TemplateError::new("len of nil pointer")),
        other => return Err(TemplateError::new(format!("len of type {}", other.type_name()))),
    };
    Ok(Value::Int(len as i64))
}

fn index<'a>(args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let mut value = args[0].clone();
    for key in &args[1..] {
        value = match &value {
            Value::Text(text) => Value::Int(i64::from(text.bytes()[checked_index(key, text.bytes().len())?])),
            Value::List(list) => list[checked_index(key, list.len())?].clone(),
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

/// Converts `key` to an index below `len`.
fn checked_index(key: &Value<'_>, len: usize) -> Result<usize, TemplateError> {
    let message = match key {
        Value::Int(index) if (0..len as i64).contains(index) => return Ok(*index as usize),
        Value::Int(index) => format!("index out of range: {index}"),
        Value::Nil => "cannot index slice/array with nil".to_owned(),
        other => format!("cannot index slice/array with type {}", other.type_name()),
    };
    Err(TemplateError::new(message))
}

/// Implements `slice VALUE [FROM [TO [CAPACITY]]]`. The capacity is allowed only for lists, and has no effect.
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

/// Prints the operands, with a space between two of them if neither is a string.
fn print<'c>(call: &'c Call<'_>, args: Arguments<'_, '_>) -> Result<BoundedBuffer<'c>, BudgetExceeded> {
    let mut out = call.buffer();
    let mut follows_non_string = false;
    for value in args.iter() {
        let is_string = matches!(value, Value::Text(_));
        if follows_non_string && !is_string {
            out.push(b" ")?;
        }
        value.print_operand(&mut out)?;
        follows_non_string = !is_string;
    }
    Ok(out)
}

/// Prints the operands with spaces between them, and a newline.
fn println<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    let mut out = call.buffer();
    for (i, value) in args.iter().enumerate() {
        if i > 0 {
            out.push(b" ")?;
        }
        value.print_operand(&mut out)?;
    }
    out.push(b"\n")?;
    Ok(out.into())
}

/// Implements `eq`: whether the first argument equals any of the others.
fn equals_any<'a>(call: &mut Call<'_>, args: Arguments<'_, 'a>) -> FunctionResult<'a> {
    if args.len() < 2 {
        return Err(TemplateError::new(MISSING_ARGUMENT));
    }
    for other in &args[1..] {
        if equal(call, &args[0], other)? {
            return Ok(Value::Bool(true));
        }
    }
    Ok(Value::Bool(false))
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
