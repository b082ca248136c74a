//! Chains of the table `ip bh-svc`, and how to recognize one in the kernel.
//!
//! Every rule carries a digest of its whole chain as a comment. A chain is rewritten only if the comments in the kernel differ.
//! Rewriting all chains would take seconds among 100,000 endpoints, because the kernel checks every element of a map for each
//! chain that starts to use the map.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use crate::network::nft::SERVICES_TABLE;

/// Bytes of the digest in a comment.
const DIGEST_BYTES: usize = 8;

/// A chain with its rules, in the syntax of `nft`.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    pub(super) name: String,
    /// The type, hook and priority of a base chain; empty for a regular chain.
    hook: String,
    rules: Vec<String>,
}

impl Chain {
    /// Creates a regular chain from one rule per line.
    pub(super) fn new(name: impl Into<String>, rules: &str) -> Self {
        let rules = rules.lines().map(str::trim).filter(|rule| !rule.is_empty());
        Self {
            name: name.into(),
            hook: String::new(),
            rules: rules.map(str::to_owned).collect(),
        }
    }

    /// Creates a base chain. `hook` is of the form `filter hook output priority 0`.
    pub(super) fn base(name: &str, hook: &str, rules: &str) -> Self {
        Self {
            hook: format!("    type {hook}; policy accept;\n"),
            ..Self::new(name, rules)
        }
    }

    fn digest(&self) -> String {
        let digest = Sha256::digest(format!("{}{}", self.hook, self.rules.join("\n")));
        hex::encode(&digest[..DIGEST_BYTES])
    }

    fn comments(&self) -> Vec<String> {
        vec![self.digest(); self.rules.len()]
    }

    fn to_script(&self) -> String {
        let digest = self.digest();
        let rules = self.rules.iter();
        let rules: String = rules
            .map(|rule| format!("    {rule} comment \"{digest}\"\n"))
            .collect();
        format!("  chain {} {{\n{}{rules}  }}\n", self.name, self.hook)
    }
}

/// The chains that have rules in the kernel, with the comments of those rules.
#[derive(Debug, Default)]
pub(super) struct InstalledChains(pub(super) BTreeMap<String, Vec<String>>);

impl InstalledChains {
    /// Whether the kernel has exactly the rules of this chain.
    pub(super) fn has(&self, chain: &Chain) -> bool {
        self.0.get(&chain.name).map_or(&[][..], Vec::as_slice) == chain.comments()
    }

    /// Returns the `nft` transaction that declares `sets` and replaces `chains`, and records the chains as installed.
    pub(super) fn replace(&mut self, sets: &str, chains: &[Chain]) -> String {
        let mut flushes = String::new();
        for chain in chains {
            if self.0.insert(chain.name.clone(), chain.comments()).is_some() {
                flushes += &format!("flush chain {SERVICES_TABLE} {}\n", chain.name);
            }
        }
        let chains: String = chains.iter().map(Chain::to_script).collect();
        format!("{flushes}table {SERVICES_TABLE} {{\n{sets}{chains}}}\n")
    }
}
