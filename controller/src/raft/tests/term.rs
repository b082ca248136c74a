//! Gives the tests of other modules access to terms.

use futures_util::FutureExt;
use tokio::sync::mpsc;

use crate::raft::{Leadership, Node, Term};

impl Leadership {
    pub(crate) fn term(&self) -> u64 {
        self.term
    }
}

/// Waits until the member is the leader, and returns its term.
pub(crate) async fn wait_for_term(node: &Node) -> Term {
    let (sender, mut terms) = mpsc::channel(1);
    let start = |term| {
        let sender = sender.clone();
        async move { sender.send(term).await.unwrap() }.boxed()
    };
    node.clone().lead("test", start).await;
    terms.try_recv().expect("Raft runs")
}
