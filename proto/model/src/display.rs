//! Output for users: ages, field documentation and JSONPath templates.

pub mod age;
pub mod explain;
pub mod jsonpath;
