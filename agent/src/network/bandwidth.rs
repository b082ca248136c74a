//! Bandwidth limits of a pod. A token bucket (tc-tbf(8)) on the node's end of the veth pair limits ingress. Another one on an ifb
//! device limits egress. Both are outside the pod, so a process with CAP_NET_ADMIN in the pod cannot remove them.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use netlink_packet_core::{Nla, NlasIterator};
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirrorOption, TcActionOption, TcAttribute, TcFilterU32Option,
    TcHandle, TcMessage, TcOption,
};
use rtnetlink::{Handle, LinkIfb, LinkUnspec};

use super::firewall::run_batch;
use super::{Bandwidth, NetworkError, link, pod, uid_hash};

/// Prefix of the names of the devices that limit egress.
pub(super) const LIMITER_PREFIX: &str = "bi-";
/// Longest time that a packet waits for tokens. It determines the length of the queue.
const LATENCY: &str = "25ms";
/// The minimum burst size, which is the largest packet that segmentation offload creates.
const BURST_BYTES_MIN: u64 = 64 << 10;
/// A burst lasts at least one second divided by this number. A burst below the timer's resolution cannot reach the rate (tc-tbf(8)).
const BURST_PER_SECOND: u64 = 100;
/// TCA_TBF_PARMS, which begins with a `struct tc_ratespec`, and TCA_TBF_RATE64 (linux/pkt_sched.h).
const TBF_PARMS: u16 = 1;
const TBF_RATE64: u16 = 4;
/// The offset of the field `rate` in a `struct tc_ratespec`.
const RATE_OFFSET: usize = 8;

/// Name of the device that limits a pod's egress.
pub(super) fn limiter_name(uid: &str) -> String {
    format!("{LIMITER_PREFIX}{}", uid_hash(uid))
}

/// Whether the observed limits equal the desired ones.
pub(super) fn limits_equal(found: Bandwidth, wanted: Bandwidth) -> bool {
    rates_equal(found.ingress_bps, wanted.ingress_bps) && rates_equal(found.egress_bps, wanted.egress_bps)
}

/// Compares two rates in whole bytes per second, because the kernel stores them in that unit.
fn rates_equal(found: Option<u64>, wanted: Option<u64>) -> bool {
    found.map(|bps| bps / 8) == wanted.map(|bps| bps / 8)
}

/// Changes a pod's limits from `before` to `wanted`.
pub(super) async fn apply(
    handle: &Handle,
    uid: &str,
    before: Bandwidth,
    wanted: Bandwidth,
) -> Result<(), NetworkError> {
    let (host, limiter) = (pod::host_veth_name(uid), limiter_name(uid));
    let mut batch = String::new();
    match (before.ingress_bps, wanted.ingress_bps) {
        (before, wanted) if rates_equal(before, wanted) => {}
        (_, Some(bps)) => batch.push_str(&tbf_command(&host, bps)),
        (_, None) => batch.push_str(&format!("qdisc del dev {host} root\n")),
    }
    match (before.egress_bps, wanted.egress_bps) {
        (before, wanted) if rates_equal(before, wanted) => {}
        (_, Some(bps)) => {
            let made = match link::find(handle, &limiter).await? {
                Some(found) => {
                    let up = LinkUnspec::new_with_index(found.header.index).up().build();
                    handle.link().set(up).execute().await
                }
                None => {
                    let device: LinkMessage = LinkIfb::new(&limiter).up().build();
                    handle.link().add(device).execute().await
                }
            };
            made.map_err(NetworkError::netlink(format!("set up {limiter}")))?;
            batch.push_str(&format!(
                "qdisc replace dev {host} ingress\nfilter replace dev {host} parent ffff: protocol all pref 1 handle 800::800 \
                 u32 match u32 0 0 action mirred egress redirect dev {limiter}\n"
            ));
            batch.push_str(&tbf_command(&limiter, bps));
        }
        (_, None) => {
            batch.push_str(&format!("qdisc del dev {host} ingress\n"));
        }
    }
    if !batch.is_empty() {
        run_batch("tc", &batch).await?;
    }
    if wanted.egress_bps.is_none() && before.egress_bps.is_some() {
        link::remove(handle, &limiter).await?;
    }
    Ok(())
}

fn tbf_command(device: &str, bps: u64) -> String {
    let burst = (bps / 8 / BURST_PER_SECOND).max(BURST_BYTES_MIN);
    format!("qdisc replace dev {device} root tbf rate {bps}bit burst {burst} latency {LATENCY}\n")
}

/// Returns the effective limits of these pods, in order. An egress limit counts only if all traffic is redirected through it.
pub(super) async fn read(handle: &Handle, uids: &[&str]) -> Result<Vec<Bandwidth>, NetworkError> {
    let what = "read the limits of pods' traffic";
    let links = link::up_indices(handle).await?;
    let queues: Vec<TcMessage> = handle
        .qdisc()
        .get()
        .execute()
        .try_collect()
        .await
        .map_err(NetworkError::netlink(what))?;
    let rates: BTreeMap<i32, u64> = queues
        .iter()
        .filter_map(|queue| Some((queue.header.index, tbf_rate(queue)?)))
        .collect();
    let rate = |index: u32| rates.get(&index.cast_signed()).copied();
    let mut found = Vec::new();
    for uid in uids {
        let mut limits = Bandwidth::default();
        if let Some(port) = links.get(&pod::host_veth_name(uid)) {
            limits.ingress_bps = rate(*port);
            if let Some(limiter) = links.get(&limiter_name(uid)) {
                let filters = handle.traffic_filter(port.cast_signed()).get().ingress();
                let filters: Vec<TcMessage> = filters
                    .execute()
                    .try_collect()
                    .await
                    .map_err(NetworkError::netlink(what))?;
                let limited = filters.iter().any(|filter| redirects_all_to(filter, *limiter));
                limits.egress_bps = rate(*limiter).filter(|_| limited);
            }
        }
        found.push(limits);
    }
    Ok(found)
}

/// Returns the rate of a root token bucket, in bits per second.
fn tbf_rate(queue: &TcMessage) -> Option<u64> {
    let is_bucket = |attribute: &TcAttribute| matches!(attribute, TcAttribute::Kind(kind) if kind == "tbf");
    if queue.header.parent != TcHandle::ROOT || !queue.attributes.iter().any(is_bucket) {
        return None;
    }
    let options = queue.attributes.iter().find_map(|attribute| match attribute {
        TcAttribute::Options(options) => match options.as_slice() {
            [TcOption::Other(options)] => Some(options),
            _ => None,
        },
        _ => None,
    })?;
    let mut bytes = vec![0; options.value_len()];
    options.emit_value(&mut bytes);
    parse_byte_rate(&bytes).map(|rate| rate.saturating_mul(8))
}

fn parse_byte_rate(options: &[u8]) -> Option<u64> {
    let mut rate = None;
    for option in NlasIterator::new(options) {
        let option = option.ok()?;
        match option.kind() {
            // This attribute is present if the rate does not fit 32 bits.
            TBF_RATE64 => return Some(u64::from_ne_bytes(option.value().try_into().ok()?)),
            TBF_PARMS => {
                let field = option.value().get(RATE_OFFSET..RATE_OFFSET + 4)?;
                rate = Some(u64::from(u32::from_ne_bytes(field.try_into().ok()?)));
            }
            _ => {}
        }
    }
    rate
}

/// Whether a filter redirects every packet to an interface.
fn redirects_all_to(filter: &TcMessage, to: u32) -> bool {
    let (mut all, mut sent) = (false, false);
    for attribute in &filter.attributes {
        let TcAttribute::Options(options) = attribute else {
            continue;
        };
        for option in options {
            match option {
                TcOption::U32(TcFilterU32Option::Selector(selector)) => {
                    all = selector.keys.iter().all(|key| key.mask == 0);
                }
                TcOption::U32(TcFilterU32Option::Action(actions)) => {
                    sent = actions.iter().any(|action| mirrors_to(action, to));
                }
                _ => {}
            }
        }
    }
    all && sent
}

fn mirrors_to(action: &TcAction, to: u32) -> bool {
    let options = action.attributes.iter().filter_map(|attribute| match attribute {
        TcActionAttribute::Options(options) => Some(options),
        _ => None,
    });
    options.flatten().any(|option| {
        matches!(option, TcActionOption::Mirror(TcActionMirrorOption::Parms(found)) if found.ifindex == to)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_above_32_bits_is_read_from_rate64() {
        let option = |kind: u16, value: &[u8]| {
            let length = u16::try_from(value.len() + 4).unwrap();
            [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
        };
        let mut parms = [0; 36];
        parms[RATE_OFFSET..RATE_OFFSET + 4].copy_from_slice(&1_250_000u32.to_ne_bytes());
        let usual = option(TBF_PARMS, &parms);
        assert_eq!(parse_byte_rate(&usual), Some(1_250_000));
        let more = [usual, option(TBF_RATE64, &5_000_000_000u64.to_ne_bytes())].concat();
        assert_eq!(parse_byte_rate(&more), Some(5_000_000_000));
        assert_eq!(parse_byte_rate(&[]), None);
    }
}
