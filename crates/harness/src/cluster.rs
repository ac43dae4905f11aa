//! A cluster of real processes on one machine, whose network and disks can fail.

pub mod disk;
pub mod members;
pub mod network;
