//! `ctl create priorityclass`.

use model::object;
use proto::v1::{Object, PriorityClass};

use super::named;
use crate::made::Made;

/// Arguments of `ctl create priorityclass`.
#[derive(clap::Args)]
pub(super) struct PriorityArgs {
    /// Its name
    name: String,
    /// The higher goes first
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    value: i32,
    /// Give it to pods that name no class
    #[arg(long)]
    global_default: bool,
    /// When it is to be named, for people
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// PreemptLowerPriority, or Never: no pod is ended to make room for its pods
    #[arg(long, value_name = "POLICY", default_value = "PreemptLowerPriority")]
    preemption_policy: String,
    #[command(flatten)]
    pub(super) made: Made,
}

impl PriorityArgs {
    /// The object.
    pub(super) fn object(&self) -> Object {
        object::from(PriorityClass {
            metadata: Some(named(&self.name)),
            value: self.value,
            global_default: self.global_default,
            description: self.description.clone(),
            preemption_policy: self.preemption_policy.clone(),
            ..PriorityClass::default()
        })
    }
}
