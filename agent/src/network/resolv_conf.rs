//! Parses and writes resolv.conf(5). Pure.

/// Most servers that a C library queries (MAXNS).
const SERVERS_MAX: usize = 3;
/// Most search domains, as in Kubernetes.
const SEARCHES_MAX: usize = 32;
/// Longest search list, with its spaces (Kubernetes, MaxDNSSearchListChars).
const SEARCH_BYTES_MAX: usize = 2_048;
/// Longest domain (RFC 1035, section 2.3.4). glibc aborts on a longer one in the search list.
const DOMAIN_BYTES_MAX: usize = 253;

/// The content of a resolv.conf file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    pub(crate) servers: Vec<String>,
    pub(crate) searches: Vec<String>,
    /// The options, such as `ndots:5`.
    pub(crate) options: Vec<String>,
    /// Lines with other keywords, such as `sortlist`.
    pub(crate) other_lines: Vec<String>,
}

impl ResolvConf {
    pub(crate) fn parse(text: &str) -> Self {
        let mut read = Self::default();
        for line in text.lines().map(str::trim) {
            if line.starts_with(['#', ';']) {
                continue;
            }
            let mut words = line
                .split_whitespace()
                .take_while(|word| !word.starts_with(['#', ';']))
                .map(str::to_owned);
            match words.next().as_deref() {
                None => {}
                Some("nameserver") => read.servers.extend(words.next()),
                // The last such line wins.
                Some("search" | "domain") => {
                    read.searches = words.filter_map(|word| search_domain(&word)).collect()
                }
                Some("options") => words.for_each(|word| {
                    let (name, value) = word.split_once(':').unwrap_or((word.as_str(), ""));
                    read.set_option(name, value);
                }),
                Some(_) => read.other_lines.push(line.to_owned()),
            }
        }
        read
    }

    /// Sets an option and replaces its previous value.
    pub(crate) fn set_option(&mut self, name: &str, value: &str) {
        self.options
            .retain(|option| option.split(':').next() != Some(name));
        self.options.push(match value {
            "" => name.to_owned(),
            value => format!("{name}:{value}"),
        });
    }

    /// Returns the text of the file, without duplicates and within the limits of C libraries.
    pub(crate) fn render(&self) -> String {
        let servers = deduplicate(&self.servers, SERVERS_MAX);
        let mut lines: Vec<String> = servers
            .iter()
            .map(|server| format!("nameserver {server}"))
            .collect();
        for (word, list) in [
            ("search", self.search_list()),
            ("options", deduplicate(&self.options, usize::MAX)),
        ] {
            if !list.is_empty() {
                lines.push(format!("{word} {}", list.join(" ")));
            }
        }
        lines.extend(self.other_lines.iter().cloned());
        lines.push(String::new());
        lines.join("\n")
    }

    /// Returns the search domains within the kubelet's limits (pkg/kubelet/network/dns, formDNSSearchFitsLimits).
    fn search_list(&self) -> Vec<&str> {
        let mut list = deduplicate(&self.searches, SEARCHES_MAX);
        list.retain(|domain| domain.len() <= DOMAIN_BYTES_MAX);
        while list.join(" ").len() > SEARCH_BYTES_MAX {
            list.pop();
        }
        list
    }
}

/// Drops a trailing dot, and the root domain that systemd-resolved writes as `search .`, as the kubelet does
/// (pkg/kubelet/network/dns, parseResolvConf). musl fails every lookup that reaches such an entry.
fn search_domain(word: &str) -> Option<String> {
    let domain = word.trim_end_matches('.');
    (!domain.is_empty()).then(|| domain.to_owned())
}

fn deduplicate(list: &[String], most: usize) -> Vec<&str> {
    let mut all: Vec<&str> = Vec::new();
    for item in list {
        if !all.contains(&item.as_str()) && all.len() < most {
            all.push(item);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_round_trips_without_duplicate_or_excess_servers() {
        let text = "# x\n; y\nnameserver 192.0.2.1\nnameserver 192.0.2.1\nnameserver 2001:db8::1 # z\ndomain a\nsearch b  c\n\
                    options ndots:2 rotate\nsortlist 192.0.2.0\nnameserver 192.0.2.3\nnameserver 192.0.2.4\n";
        let read = ResolvConf::parse(text);
        assert_eq!(read.searches, ["b", "c"]);
        let written = "nameserver 192.0.2.1\nnameserver 2001:db8::1\nnameserver 192.0.2.3\nsearch b c\noptions ndots:2 rotate\n\
                       sortlist 192.0.2.0\n";
        assert_eq!(read.render(), written);
        assert_eq!(ResolvConf::parse(written).render(), written);
    }

    #[test]
    fn root_domain_trailing_dots_comments_and_repeated_options_are_dropped() {
        let rewritten = |text| ResolvConf::parse(text).render();
        assert_eq!(
            rewritten("nameserver 192.0.2.1\nsearch .\n"),
            "nameserver 192.0.2.1\n"
        );
        assert_eq!(rewritten("search a. . a b # by DHCP\r\n"), "search a b\n");
        assert_eq!(
            rewritten("options ndots:1 edns0\noptions ndots:2\n"),
            "options edns0 ndots:2\n"
        );
    }

    #[test]
    fn search_list_is_cut_to_the_kubelets_limits() {
        let domains = (0..20).map(|number| format!("{number:0>200}"));
        let file = ResolvConf {
            searches: ["x".repeat(DOMAIN_BYTES_MAX + 1)]
                .into_iter()
                .chain(domains)
                .collect(),
            ..ResolvConf::default()
        };
        assert_eq!(file.search_list(), file.searches[1..=10]);
    }

    #[test]
    fn setting_an_option_replaces_its_value() {
        let mut file = ResolvConf::parse("options ndots:5 timeout:1 edns0\n");
        file.set_option("ndots", "2");
        file.set_option("edns0", "");
        assert_eq!(file.options, ["timeout:1", "ndots:2", "edns0"]);
    }
}
