//! A local cluster of real processes, with network and disk fault injection.

pub mod disk;
pub mod members;
pub mod network;
