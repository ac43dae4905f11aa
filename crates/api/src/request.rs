//! What a handler knows about its request.

pub(crate) mod active;
pub(crate) mod form;
pub(crate) mod limits;
pub(crate) mod owner;
pub(crate) mod parse;
pub(crate) mod time;
