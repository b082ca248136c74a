//! Runs the loop against the real state machine and a simulated CA. The scenarios test the protocol against Pebble.

mod ca;
mod cluster;
mod orders;
mod requests;
mod schedule;
