//! Parses the URL of a bucket, as restic does (internal/backend/s3/config.go, `ParseConfig`).

use percent_encoding::percent_decode_str;
use rusty_s3::{Bucket, UrlStyle};
use ureq::http::uri::Authority;

/// A region is a label of a host name.
const REGION_BYTES_MAX: usize = 63;

/// The place of the bucket's name in a request, as in restic's option `s3.bucket-lookup`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketLookup {
    /// `Dns` for Alibaba Cloud, and else `Path`. restic also chooses `Dns` for Amazon and Google, which accept both; a firewall may not.
    #[default]
    Auto,
    /// In the host name.
    Dns,
    /// In the path.
    Path,
}

/// Returns the bucket and the prefix of its keys.
pub(crate) fn parse_url(url: &str, region: &str, lookup: BucketLookup) -> Option<(Bucket, String)> {
    let (scheme, rest) = url.split_once("://")?;
    let (authority, path) = rest.split_once('/')?;
    let path = percent_decode_str(path).decode_utf8().ok()?;
    let mut segments = path.split('/');
    let is_plain = |segment: &str| !matches!(segment, "" | "." | "..");
    if authority.contains('@') || url.contains(['?', '#']) || !segments.clone().all(is_plain) {
        return None;
    }
    let is_alibaba = authority
        .parse::<Authority>()
        .ok()?
        .host()
        .ends_with(".aliyuncs.com");
    let style = match (lookup, is_alibaba) {
        (BucketLookup::Dns, _) | (BucketLookup::Auto, true) => UrlStyle::VirtualHost,
        (BucketLookup::Path, _) | (BucketLookup::Auto, false) => UrlStyle::Path,
    };
    let region = if region.is_empty() { "us-east-1" } else { region };
    // Amazon's global endpoint serves path-style requests only for us-east-1.
    let endpoint = match authority == "s3.amazonaws.com" && region != "us-east-1" {
        true => format!("{scheme}://s3.{region}.amazonaws.com"),
        false => format!("{scheme}://{authority}"),
    };
    let bucket = Bucket::new(
        endpoint.parse().ok()?,
        style,
        segments.next()?.to_owned(),
        region.to_owned(),
    );
    Some((
        bucket.ok()?,
        segments.map(|segment| format!("{segment}/")).collect(),
    ))
}

/// Returns the bucket in a region that the server has named.
pub(crate) fn relocate(url: &str, region: &str, lookup: BucketLookup) -> Option<Bucket> {
    let is_label = region
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let is_valid = is_label && (1..=REGION_BYTES_MAX).contains(&region.len());
    parse_url(url, region, lookup)
        .filter(|_| is_valid)
        .map(|(bucket, _)| bucket)
}
