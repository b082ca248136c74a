//! Authentication: the embedded CA, certificates with their rotation and revocation, TLS listeners, join tokens and ServiceAccount
//! tokens.
//!
//! There is no plain-text mode. A certificate's organization is its role, and only the controllers' CA sets it. The CA takes only the
//! public key from a certificate signing request.

pub(crate) mod account_token;
pub mod authorities;
pub mod ca;
mod connections;
pub mod identity;
pub mod join;
pub mod listen;
pub mod member_certificate;
pub mod renewal;
pub mod revocations;
pub(crate) mod rotation;
pub mod token;
pub mod trust;

/// A random UUID: request ids, uids, the cluster's id.
pub fn new_uuid() -> String {
    let random = random_bytes();
    uuid::Builder::from_random_bytes(random).into_uuid().to_string()
}

/// Seconds since 1970, for validity checks.
pub fn unix_now() -> u64 {
    crate::clock::now().as_secs()
}

/// Random bytes for values that are not secret. Each write needs an id, so the bytes are fetched from the kernel in batches.
#[cfg(not(test))]
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    /// The most that getrandom(2) returns without interruption.
    const STOCK_BYTES: usize = 256;
    thread_local!(static STOCK: std::cell::RefCell<Vec<u8>> = const { std::cell::RefCell::new(Vec::new()) });
    STOCK.with_borrow_mut(|stock| {
        if stock.len() < N {
            stock.resize(STOCK_BYTES.max(N), 0);
            getrandom::fill(stock).expect("the kernel has random bytes once it has booted");
        }
        std::array::from_fn(|_| stock.pop().expect("it was filled"))
    })
}

/// Random bytes for tests. Ids determine ordering, so a simulation derives them from its seed.
#[cfg(test)]
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    crate::simulated_host::random_bytes()
}

#[cfg(test)]
mod tests;
