//! The leader's loop that backs up, restores and moves volumes.
