//! Reads what a log record says.

pub mod launcher;
pub mod level;
pub mod line_time;
pub mod pattern;
pub mod progress_bar;
pub mod traceback;
