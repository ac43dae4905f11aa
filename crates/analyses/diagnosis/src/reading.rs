//! Stage 1 takes labels, paths, lines and what a scheduler says, and gives the [`Evidence`](evidence::Evidence) of one run.
//!
//! [`identity`] and [`paths`] decide to which run a stream or a file belongs, and [`window`] which lines of a long run are read.
//! [`normalize`] splits those lines into rows, and [`workers`] tells who wrote them.

pub(crate) mod accounting;
pub mod airflow;
pub mod aliases;
pub(crate) mod evidence;
pub(crate) mod heartbeats;
pub(crate) mod host_list;
pub mod identity;
pub(crate) mod job;
pub(crate) mod known;
pub(crate) mod launch;
pub(crate) mod length;
pub(crate) mod line;
pub(crate) mod marks;
pub(crate) mod normalize;
pub mod paths;
pub(crate) mod ranks;
pub(crate) mod rhythm;
pub(crate) mod times;
pub(crate) mod window;
pub(crate) mod workers;
