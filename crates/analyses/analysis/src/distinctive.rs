//! Free text, which a comparison omits.

mod free_text;
mod words;

pub(crate) use self::free_text::find_free_text;
pub(crate) use self::words::FIRST_IDEOGRAPH;
