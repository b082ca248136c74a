//! What each of our services is beside its work: it finds out what its machine is called, can try again to join, says what it
//! does to the journal and to whoever scrapes it, and is on good terms with the service manager; its verbs work as its user, and its manual is made from its command line.

pub mod attempt;
mod journal;
pub mod log;
pub mod machine;
pub mod manager;
pub mod manual;
pub mod metrics;
pub mod owner;
pub mod waiting;
