//! Rewords the refusals of quotas, LimitRanges, resizes and node ports as Kubernetes does, because clients parse these messages.
//!
//! The state machine produces them. Its replies are replicated and `ctl` prints them, so its own wording stays.

/// Bulkhead's phrase, in which each `*` is a value, and Kubernetes' phrase, which refers to the values by their positions.
#[rustfmt::skip]
const PHRASES: [(&str, &str); 6] = [
    ("*exceeded quota: *, limited: *, used: *, left: *", "exceeded quota: $1, used: $3, limited: $2"),
    ("*limitrange *: container *: the maximum * is *, and the limit is *", "maximum $3 usage per Container is $4, but limit is $5"),
    ("*limitrange *: container *: the minimum * is *, and the request is *", "minimum $3 usage per Container is $4, but request is $5"),
    ("*limitrange *: the pod: the maximum * is *, and the limit is *", "maximum $2 usage per Pod is $3, but limit is $4"),
    ("*limitrange *: the pod: the minimum * is *, and the request is *", "minimum $2 usage per Pod is $3, but request is $4"),
    ("* cannot be resized: its QoS class would change *", "Pod QOS Class may not change as a result of resizing"),
];
const SEPARATOR: &str = "; ";

/// Returns Kubernetes' phrases for the known parts of a message. The whole message follows, because clients of released versions match it.
pub(super) fn reword(message: &str) -> String {
    let phrases = Vec::from_iter(message.split(SEPARATOR).filter_map(|part| {
        PHRASES
            .iter()
            .find_map(|(own, theirs)| fill(theirs, &capture(own, part)?))
    }));
    if phrases.is_empty() {
        return message.to_owned();
    }
    format!("{} ({message})", phrases.join(SEPARATOR))
}

/// Returns Kubernetes' phrase for a refused node port (pkg/registry/core/service/portallocator).
pub(super) fn node_port_phrase(path: &str, message: &str) -> Option<&'static str> {
    if !path.ends_with(".nodePort") && path != "spec.healthCheckNodePort" {
        return None;
    }
    if message.contains(" of the nodes is taken by ") {
        return Some("provided port is already allocated");
    }
    message
        .starts_with("must be from ")
        .then_some("provided port is not in the valid range")
}

/// Returns the values of a pattern that begins and ends with `*`.
fn capture<'a>(pattern: &str, mut text: &'a str) -> Option<Vec<&'a str>> {
    let mut values = Vec::new();
    for literal in pattern.trim_matches('*').split('*') {
        let (value, rest) = text.split_once(literal)?;
        values.push(value);
        text = rest;
    }
    values.push(text);
    Some(values)
}

fn fill(template: &str, values: &[&str]) -> Option<String> {
    let mut pieces = template.split('$');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let (position, literal) = piece.split_at_checked(1)?;
        text.extend([*values.get(position.parse::<usize>().ok()?)?, literal]);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_node_ports_get_the_port_allocators_phrases() {
        for (message, phrase) in [
            ("must be from 30000 to 32767, is 80", "not in the valid range"),
            (
                "port 30001/TCP of the nodes is taken by service a/b",
                "already allocated",
            ),
        ] {
            assert!(
                node_port_phrase("spec.ports[0].nodePort", message)
                    .unwrap()
                    .ends_with(phrase)
            );
            assert_eq!(node_port_phrase("spec.ports[0].port", message), None);
        }
    }

    #[test]
    fn reworded_message_contains_the_released_one() {
        for (pattern, _) in PHRASES {
            let released = pattern.replace('*', "1");
            let reworded = reword(&released);
            assert!(reworded != released && reworded.contains(&released), "{reworded}");
        }
    }
}
