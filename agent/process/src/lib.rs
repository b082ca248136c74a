//! Starts, supervises and confines the agent's helper processes.
