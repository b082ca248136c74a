//! The fields that the proxy adds to messages that lack them: `X-Request-ID` and `Date`. Neither needs a system call per request.

use std::time::{Duration, SystemTime};

use super::head::Fields;

const ID_BYTES: usize = 16;
/// The number of request ids that one call of getrandom(2) provides.
const IDS_PER_BATCH: usize = 256;

/// The random bytes and the formatted time of one thread.
#[derive(Default)]
pub(crate) struct Stamps {
    ids: Vec<[u8; ID_BYTES]>,
    /// The second that `date` shows, since the epoch.
    second: Option<u64>,
    date: String,
}

impl Stamps {
    pub(crate) fn add_request_id(&mut self, fields: &mut Fields) {
        if fields.contains("x-request-id") {
            return;
        }
        if self.ids.is_empty() {
            self.ids.resize(IDS_PER_BATCH, [0; ID_BYTES]);
            if getrandom::fill(self.ids.as_flattened_mut()).is_err() {
                self.ids.clear(); // getrandom(2) does not fail after boot; the request then has no id
            }
        }
        let mut text = [0; 2 * ID_BYTES];
        if self
            .ids
            .pop()
            .is_some_and(|id| hex::encode_to_slice(id, &mut text).is_ok())
        {
            fields.append_parsed(b"X-Request-Id", &text);
        }
    }

    /// RFC 9110, 6.6.1: a proxy adds `Date` to a response without one.
    pub(crate) fn add_date(&mut self, fields: &mut Fields) {
        if fields.contains("date") {
            return;
        }
        let second = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        if self.second.replace(second) != Some(second) {
            self.date = httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        }
        fields.append_parsed(b"Date", self.date.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn request_ids_differ_across_batches_and_an_existing_one_is_kept() {
        let mut stamps = Stamps::default();
        let mut stamp = |mut fields: Fields| {
            stamps.add_request_id(&mut fields);
            fields.get_all("x-request-id").collect::<Vec<_>>().concat()
        };
        let ids: BTreeSet<_> = (0..3 * IDS_PER_BATCH).map(|_| stamp(Fields::default())).collect();
        assert_eq!(ids.len(), 3 * IDS_PER_BATCH);
        assert!(ids.iter().all(|id| hex::decode(id).unwrap().len() == ID_BYTES));
        assert_eq!(stamp(Fields::from_iter([("X-Request-ID", "mine")])), b"mine");
    }
}
