//! The web console of `ctl ui`.
