//! End-to-end scenarios on real clusters with real containers. `tests/lanes/rust` selects the scenarios of each lane by module name.

mod api;
mod architecture;
mod chaos;
mod clients;
mod console;
mod control_plane;
mod databases;
mod differential;
mod jobs;
mod kubectl;
mod kubernetes;
mod namespaced;
mod networking;
mod node;
mod programs;
mod quickstart;
mod reference;
mod security;
mod storage;
mod updates;
mod upgrade;
mod workloads;
