//! Lists the rules of a table and the tables of other programs, and removes chains and sets, by netlink.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::{
    BATCH_BEGIN, BATCH_END, DUMP, MessageBuffer, NFTABLES, Netfilter, REQUEST, TABLES, Table, attribute,
};

/// Message types (linux/netfilter/nf_tables.h).
const GET_CHAIN: u16 = NFTABLES | 4;
const DELETE_CHAIN: u16 = NFTABLES | 5;
const GET_RULE: u16 = NFTABLES | 7;
const DELETE_RULE: u16 = NFTABLES | 8;
const DELETE_SET: u16 = NFTABLES | 11;

/// Attributes. The table's name is attribute 1 of every message.
const TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_USERDATA: u16 = 7;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const HOOK_NUMBER: u16 = 1;
const SET_NAME: u16 = 2;

impl Netfilter {
    /// Returns the tables of other programs that see IPv4 packets at a hook, such as `NF_INET_FORWARD`. Each is `FAMILY NAME`.
    pub(in crate::network) fn foreign_tables(&mut self, hook: i32) -> io::Result<BTreeSet<String>> {
        let mut tables = BTreeSet::new();
        for (family, keyword) in [(1, "inet"), (2, "ip")] {
            let mut request = MessageBuffer::default();
            request.message(GET_CHAIN, DUMP, family, |_| {});
            tables.extend(self.dump(&request, |message, found| {
                let number = attribute(message, CHAIN_HOOK).and_then(|nested| attribute(nested, HOOK_NUMBER));
                if number == Some(hook.to_be_bytes().as_slice())
                    && let Some(name) = attribute(message, TABLE).map(decode_string)
                    && !TABLES.iter().any(|own| own.name == name)
                {
                    found.push(format!("{keyword} {name}"));
                }
            })?);
        }
        Ok(tables)
    }

    /// Returns the comment of every rule, by chain. A rule without a comment has an empty one.
    pub(in crate::network) fn rule_comments(
        &mut self,
        table: Table,
    ) -> io::Result<BTreeMap<String, Vec<String>>> {
        let mut request = MessageBuffer::default();
        request.message(GET_RULE, DUMP, table.family, |message| {
            message.string(TABLE, table.name)
        });
        let rules = self.dump(&request, |message, rules| {
            if let Some(chain) = attribute(message, RULE_CHAIN) {
                let comment = attribute(message, RULE_USERDATA).and_then(parse_comment);
                rules.push((decode_string(chain), comment.unwrap_or_default()));
            }
        })?;
        let mut chains = BTreeMap::<String, Vec<String>>::new();
        for (chain, comment) in rules {
            chains.entry(chain).or_default().push(comment);
        }
        Ok(chains)
    }

    /// Removes chains in one transaction. They may refer to each other.
    pub(in crate::network) fn remove_chains(&mut self, table: Table, names: &[String]) -> io::Result<()> {
        let flushes = names.iter().map(|name| (DELETE_RULE, RULE_CHAIN, name.as_str()));
        let removals = names.iter().map(|name| (DELETE_CHAIN, CHAIN_NAME, name.as_str()));
        match names.is_empty() {
            true => Ok(()),
            false => self.remove(table, flushes.chain(removals)),
        }
    }

    /// Removes a set or a map with its elements.
    pub(in crate::network) fn remove_set(&mut self, table: Table, name: &str) -> io::Result<()> {
        self.remove(table, [(DELETE_SET, SET_NAME, name)].into_iter())
    }

    /// Sends one transaction. Each item is a message type, the attribute that names the object, and the name.
    fn remove<'a>(
        &mut self,
        table: Table,
        items: impl Iterator<Item = (u16, u16, &'a str)>,
    ) -> io::Result<()> {
        let mut request = MessageBuffer::default();
        request.message(BATCH_BEGIN, REQUEST, 0, |_| {});
        for (kind, attribute, name) in items {
            request.message(kind, REQUEST, table.family, |message| {
                message.string(TABLE, table.name);
                message.string(attribute, name);
            });
        }
        request.message(BATCH_END, REQUEST, 0, |_| {});
        // The kernel reports errors without being asked for an acknowledgement.
        self.request(&request, |_| {})
    }
}

/// Reads a comment from a rule's user data: type 0, length, value (libnftnl, udata.h).
fn parse_comment(data: &[u8]) -> Option<String> {
    match data {
        [0, length, value @ ..] => value.get(..usize::from(*length)).map(decode_string),
        _ => None,
    }
}

fn decode_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.strip_suffix(&[0]).unwrap_or(bytes)).into_owned()
}
