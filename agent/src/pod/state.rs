//! A pod's stored record and reported status, and their recovery after a restart.

mod adopt;
pub(crate) mod finished;
pub(crate) mod history;
pub(crate) mod record;
pub(crate) mod recover;
pub(crate) mod status;
pub(crate) mod view;
