//! Parses the counters of network interfaces in /proc/net/dev (proc_pid_net(5)). One read covers all pods of a node.

use std::collections::BTreeMap;

/// The counters of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes, including link-layer headers.
    pub bytes: u64,
    pub(crate) packets: u64,
    pub(crate) errors: u64,
    pub(crate) dropped: u64,
}

/// The counters of an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// Incoming traffic.
    pub received: Traffic,
    /// Outgoing traffic.
    pub transmitted: Traffic,
}

impl Interface {
    /// Returns the counters of the other end of a veth pair.
    pub fn peer(self) -> Self {
        Self {
            received: self.transmitted,
            transmitted: self.received,
        }
    }
}

/// Returns the interfaces by name.
pub fn parse(text: &str) -> BTreeMap<String, Interface> {
    text.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<(String, Interface)> {
    let (name, numbers) = line.rsplit_once(':')?;
    let mut numbers = numbers.split_ascii_whitespace();
    // Each direction has eight columns.
    let mut direction = || {
        let mut next = || numbers.next()?.parse().ok();
        let traffic = Traffic {
            bytes: next()?,
            packets: next()?,
            errors: next()?,
            dropped: next()?,
        };
        numbers.nth(3).map(|_| traffic)
    };
    let interface = Interface {
        received: direction()?,
        transmitted: direction()?,
    };
    Some((name.trim().to_owned(), interface))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_receives_the_traffic_that_its_veth_transmits() {
        let interfaces = parse(
            "Inter-|   Receive                                                |  Transmit\n \
             face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed\n\
             bh-0a1b2c3d:12345678901 2 3 4 0 0 0 0      500 6 7 8 0 0 0 0\n",
        );
        assert_eq!(interfaces.len(), 1);
        let Interface {
            received,
            transmitted,
        } = interfaces["bh-0a1b2c3d"].peer();
        assert_eq!(
            (
                received.bytes,
                received.packets,
                received.errors,
                received.dropped
            ),
            (500, 6, 7, 8)
        );
        assert_eq!((transmitted.bytes, transmitted.dropped), (12_345_678_901, 4));
    }
}
