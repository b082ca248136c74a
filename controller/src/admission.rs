//! The admission pipeline. It runs outside Raft, in the controller that received the request.
//!
//! `access` lists the permissions that a call needs, and `authorization` checks them. [`admit`], from the `admission` crate, then turns the
//! write into either one transaction or the list of all reasons for rejecting it.
//!
//! If webhooks or CEL policies apply, `dynamic` runs them between the stages [`prepare`] and [`admit_prepared`], and after them. Only
//! `dynamic` and `conversion` do I/O.

pub(crate) mod access;
pub(crate) mod authorization;
pub(crate) mod cel_policy;
pub(crate) mod certificate_request;
pub(crate) mod conversion;
pub(crate) mod delete;
pub(crate) mod dynamic;
mod generated;
pub(crate) mod keys;
pub(crate) mod request;
pub(crate) mod tenant;

pub(crate) use admission::{
    AdmissionRequest, Decision, Findings, PreparedItem, admit, admit_prepared, definitions,
    derive_name_suffix, derive_uid, pod_template, prepare, refusal, results_from_reply, warnings,
};
