//! Finds and opens the log files that are named on the command line.

pub(crate) mod decode;
pub(crate) mod walk;
pub(crate) mod withheld;
