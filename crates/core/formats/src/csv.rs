//! Writes CSV fields (RFC 4180) that a spreadsheet does not evaluate.

/// A spreadsheet takes a field that starts with one of these for a formula.
const FORMULA_STARTS: &[u8] = b"=+-@";
/// Besides those of the standard, the separators that spreadsheets use in some locales.
const SPECIAL_BYTES: &[u8] = b"\",\n\r;\t";

/// Appends `text` as one field. If it looks like a formula, it gets a leading `'`, which marks it as text.
///
/// ```
/// let mut out = Vec::new();
/// skald_formats::csv::write_field(&mut out, b"=SUM(1,2)");
/// assert_eq!(out, b"\"'=SUM(1,2)\"");
/// ```
pub fn write_field(out: &mut Vec<u8>, text: &[u8]) {
    let is_formula = is_formula(text);
    if !is_formula && !text.iter().any(|byte| SPECIAL_BYTES.contains(byte)) {
        out.extend_from_slice(text);
        return;
    }

    out.push(b'"');
    if is_formula {
        out.push(b'\'');
    }
    for &byte in text {
        if byte == b'"' {
            out.push(b'"');
        }
        out.push(byte);
    }
    out.push(b'"');
}

fn is_formula(text: &[u8]) -> bool {
    let is_number = || str::from_utf8(text).is_ok_and(|text| text.parse::<f64>().is_ok());
    text.trim_ascii_start().first().is_some_and(|first| FORMULA_STARTS.contains(first)) && !is_number()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defuses_formulas_but_not_numbers() {
        for (text, expected) in [
            ("a=b", "a=b"),
            ("-1.5e3", "-1.5e3"),
            ("+Inf", "+Inf"),
            ("-1+cmd|x", "\"'-1+cmd|x\""),
            ("\t@a", "\"'\t@a\""),
            ("=f(\"x\")", "\"'=f(\"\"x\"\")\""),
            ("a;=1", "\"a;=1\""),
        ] {
            let mut out = Vec::new();
            write_field(&mut out, text.as_bytes());
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }
}
