//! The node's identity and credentials: joining, certificate renewal, channels to controllers, and ServiceAccount tokens.

pub(crate) mod controller_link;
pub(crate) mod csi_link;
pub mod identity;
pub mod join;
pub(crate) mod renew;
pub(crate) mod token_client;
