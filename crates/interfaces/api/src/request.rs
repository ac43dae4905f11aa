//! What a handler knows about its request.

pub(crate) mod active;
mod bounds;
pub(crate) mod context;
pub(crate) mod form;
pub(crate) mod limits;
pub(crate) mod losses;
pub(crate) mod owner;
pub(crate) mod parse;
pub(crate) mod precondition;
pub(crate) mod time;
