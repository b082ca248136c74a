//! Resolves names, also in a confined process. Such a process can query DNS, but cannot reach the daemons for mDNS and LLMNR.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::OnceLock;

use http::Uri;
use ureq::config::Config;
use ureq::unversioned::resolver::{self, DefaultResolver, ResolvedSocketAddrs};
use ureq::unversioned::transport::NextTimeout;

use crate::url::{host_name, port};

/// The capacity of `ResolvedSocketAddrs`.
const ADDRESSES_MAX: usize = 16;

/// The addresses of link-local names, from before the confinement.
static PRELOADED: OnceLock<Vec<(String, Vec<SocketAddr>)>> = OnceLock::new();

#[derive(Debug)]
pub(super) struct Resolver;

pub(crate) fn preload(urls: impl Iterator<Item = Uri>) {
    // Makes glibc load its NSS modules while their files are visible. The name is malformed, so the lookup fails without a DNS query.
    drop(("malformed..invalid", 0).to_socket_addrs());
    // RFC 6762, section 3, and RFC 4795, section 3. A failed lookup is repeated and reported by the first request.
    let names = urls.map(|url| host_name(&url).to_lowercase());
    let local = names.filter(|name| name.ends_with(".local") || !name.contains('.'));
    let resolved = local.filter_map(|name| Some((name.clone(), (name, 0).to_socket_addrs().ok()?.collect())));
    PRELOADED.get_or_init(|| resolved.collect());
}

impl resolver::Resolver for Resolver {
    fn resolve(
        &self,
        url: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let mut preloaded = PRELOADED.get().into_iter().flatten();
        let Some((_, addresses)) = preloaded.find(|(name, _)| name.eq_ignore_ascii_case(host_name(url)))
        else {
            return DefaultResolver::default().resolve(url, config, timeout);
        };
        let mut result = self.empty();
        for mut address in addresses.iter().copied().take(ADDRESSES_MAX) {
            address.set_port(port(url));
            result.push(address);
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::time::Duration;

    use super::*;
    use crate::{BlockingClient, ProxySettings};

    #[test]
    fn preloaded_name_needs_no_lookup() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url: Uri = format!("http://NAS.local:{}/", listener.local_addr().unwrap().port())
            .parse()
            .unwrap();
        PRELOADED
            .set(vec![("nas.local".to_owned(), vec![([127, 0, 0, 1], 0).into()])])
            .unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(
                BufReader::new(&stream)
                    .lines()
                    .any(|line| line.unwrap().is_empty())
            );
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        });
        let client = BlockingClient::new(&url, None, &ProxySettings::default(), Duration::from_secs(60));
        assert_eq!(client.send(|agent| agent.get(&url).call()).unwrap().status(), 204);
    }
}
