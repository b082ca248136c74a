//! Rewrites the absolute links of a proxied HTML page, so that a browser follows them through the proxy.
//!
//! The elements and attributes are those that Kubernetes rewrites (apimachinery, pkg/util/proxy/transport.go). The page is streamed: at most
//! one tag is buffered, and all other bytes stay unchanged.

use std::ops::Range;

/// A longer tag, such as an image with inline data, passes unchanged.
const TAG_BYTES_MAX: usize = 8 << 10;
/// Each attribute that holds a URL, and the elements that have it.
const URL_ATTRIBUTES: [(&str, &[&str]); 15] = [
    ("href", &["a", "area", "base", "link"]),
    (
        "src",
        &[
            "audio", "embed", "frame", "iframe", "img", "input", "script", "source", "video",
        ],
    ),
    ("action", &["form"]),
    ("background", &["body"]),
    ("cite", &["blockquote", "del", "ins", "q"]),
    ("classid", &["object"]),
    ("codebase", &["applet", "object"]),
    ("data", &["object"]),
    ("formaction", &["button", "input"]),
    ("icon", &["command"]),
    ("longdesc", &["frame", "iframe", "img"]),
    ("manifest", &["html"]),
    ("poster", &["video"]),
    ("profile", &["head"]),
    ("usemap", &["img", "input", "object"]),
];
/// The end tags of the elements whose content is not markup (HTML, section 13.1.2).
const RAW_TEXT_ENDS: [&str; 4] = ["</script", "</style", "</textarea", "</title"];

/// The URL under which the client sees the server's root.
#[derive(Clone, Debug)]
pub(super) struct ProxyRoot {
    /// The host that the client requested.
    pub(super) host: String,
    /// The path up to and including `/proxy`.
    pub(super) path: String,
}

impl ProxyRoot {
    /// Returns the position at which a URL needs the proxy's path. Relative URLs and those of other hosts need none.
    fn insertion_point(&self, url: &[u8]) -> Option<usize> {
        let origins = ["//", "http://", "https://"];
        let start = match origins
            .iter()
            .find(|origin| starts_with_ignoring_case(url, origin))
        {
            Some(origin) if starts_with_ignoring_case(&url[origin.len()..], &self.host) => {
                origin.len() + self.host.len()
            }
            Some(_) => return None,
            None => 0,
        };
        let path = &url[start..];
        (path.starts_with(b"/") && !path.starts_with(self.path.as_bytes())).then_some(start)
    }

    /// Rewrites one URL, such as that of a `Location` header.
    pub(super) fn rewrite_url(&self, url: &[u8]) -> Vec<u8> {
        match self.insertion_point(url) {
            Some(at) => [&url[..at], self.path.as_bytes(), &url[at..]].concat(),
            None => url.to_vec(),
        }
    }
}

/// Rewrites one page, chunk by chunk.
pub(super) struct LinkRewriter {
    root: ProxyRoot,
    /// Input that cannot be interpreted without more input.
    pending: Vec<u8>,
    /// Inside a comment or a script: the text that ends it.
    skipping_until: Option<&'static str>,
}

/// A start tag.
struct Tag {
    length: usize,
    name: Range<usize>,
    /// The positions of each attribute's name and value.
    attributes: Vec<(Range<usize>, Range<usize>)>,
}

impl LinkRewriter {
    pub(super) fn new(root: ProxyRoot) -> Self {
        Self {
            root,
            pending: Vec::new(),
            skipping_until: None,
        }
    }

    /// Returns the output for one more chunk.
    pub(super) fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.pending);
        input.extend_from_slice(chunk);
        let (mut output, mut done) = (Vec::with_capacity(input.len()), 0);
        while let length @ 1.. = self.copy_token(&input[done..], &mut output) {
            done += length;
        }
        self.pending = input.split_off(done);
        output
    }

    /// Returns the rest at the end of the page.
    pub(super) fn finish(self) -> Vec<u8> {
        self.pending
    }

    /// Copies one run of text or one tag. Returns its length, or 0 if it needs more input.
    fn copy_token(&mut self, input: &[u8], output: &mut Vec<u8>) -> usize {
        let length = match (self.skipping_until, input) {
            (Some(end), _) => match (0..input.len()).find(|at| starts_with_ignoring_case(&input[*at..], end))
            {
                Some(at) => {
                    self.skipping_until = None;
                    at + end.len()
                }
                None => input.len().saturating_sub(end.len()),
            },
            (None, [] | [b'<'] | [b'<', b'!'] | [b'<', b'!', b'-']) => 0,
            (None, [b'<', b'!', b'-', b'-', ..]) => {
                self.skipping_until = Some("-->");
                "<!".len()
            }
            (None, [b'<', letter, ..]) if letter.is_ascii_alphabetic() => {
                let bounded = &input[..input.len().min(TAG_BYTES_MAX)];
                match parse_tag(bounded) {
                    Some(tag) => return self.copy_tag(&input[..tag.length], &tag, output),
                    None if bounded.len() == TAG_BYTES_MAX => TAG_BYTES_MAX,
                    None => 0,
                }
            }
            (None, [_, rest @ ..]) => 1 + rest.iter().position(|byte| *byte == b'<').unwrap_or(rest.len()),
        };
        output.extend_from_slice(&input[..length]);
        length
    }

    fn copy_tag(&mut self, text: &[u8], tag: &Tag, output: &mut Vec<u8>) -> usize {
        let is_element = |name: &str| text[tag.name.clone()].eq_ignore_ascii_case(name.as_bytes());
        let mut copied = 0;
        for (name, value) in &tag.attributes {
            let holds_url = URL_ATTRIBUTES.iter().any(|(attribute, elements)| {
                text[name.clone()].eq_ignore_ascii_case(attribute.as_bytes())
                    && elements.iter().copied().any(is_element)
            });
            if holds_url && let Some(at) = self.root.insertion_point(&text[value.clone()]) {
                output.extend_from_slice(&text[copied..value.start + at]);
                output.extend_from_slice(self.root.path.as_bytes());
                copied = value.start + at;
            }
        }
        output.extend_from_slice(&text[copied..]);
        self.skipping_until = RAW_TEXT_ENDS
            .into_iter()
            .find(|end| is_element(&end["</".len()..]));
        text.len()
    }
}

/// Parses the start tag at the beginning of `text` (HTML, section 13.2.5). Returns `None` if it is incomplete.
fn parse_tag(text: &[u8]) -> Option<Tag> {
    let find = |from: usize, is_end: &dyn Fn(u8) -> bool| {
        Some(from + text.get(from..)?.iter().position(|byte| is_end(*byte))?)
    };
    let ends_name = |byte: u8| byte.is_ascii_whitespace() || matches!(byte, b'/' | b'>');
    let name = 1..find(1, &ends_name)?;
    let (mut at, mut attributes) = (name.end, Vec::new());
    loop {
        at = find(at, &|byte| !byte.is_ascii_whitespace() && byte != b'/')?;
        if text[at] == b'>' {
            return Some(Tag {
                length: at + 1,
                name,
                attributes,
            });
        }
        let attribute = at..find(at + 1, &|byte| ends_name(byte) || byte == b'=')?;
        at = find(attribute.end, &|byte| !byte.is_ascii_whitespace())?;
        if text[at] != b'=' {
            continue;
        }
        let start = find(at + 1, &|byte| !byte.is_ascii_whitespace())?;
        let value = match text[start] {
            quote @ (b'"' | b'\'') => {
                at = find(start + 1, &|byte| byte == quote)? + 1;
                start + 1..at - 1
            }
            _ => {
                at = find(start, &|byte| byte.is_ascii_whitespace() || byte == b'>')?;
                start..at
            }
        };
        attributes.push((attribute, value));
    }
}

fn starts_with_ignoring_case(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> ProxyRoot {
        ProxyRoot {
            host: "api:6443".to_owned(),
            path: "/P".to_owned(),
        }
    }

    fn rewrite(page: &str, chunk_bytes: usize) -> String {
        let mut rewriter = LinkRewriter::new(root());
        let mut output: Vec<u8> = page
            .as_bytes()
            .chunks(chunk_bytes)
            .flat_map(|chunk| rewriter.push(chunk))
            .collect();
        output.extend(rewriter.finish());
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn only_absolute_urls_of_the_same_host_are_rewritten() {
        for (url, expected) in [
            ("/", "/P/"),
            ("/a?b=/c", "/P/a?b=/c"),
            ("/P/a", "/P/a"),
            ("a/b", "a/b"),
            ("https://api:6443/a", "https://api:6443/P/a"),
            ("https://api:64430/a", "https://api:64430/a"),
            ("//other/a", "//other/a"),
            ("", ""),
        ] {
            assert_eq!(root().rewrite_url(url.as_bytes()), expected.as_bytes(), "{url}");
        }
    }

    /// `@` marks where the proxy's path belongs.
    #[test]
    fn links_are_rewritten_at_any_chunk_size() {
        let marked = r#"<!DOCTYPE html><title><a href="/t"></title><A title='a > b' HREF = '@/a'>1 < 2</A>
            <img alt="/no" hidden src=@/b usemap="@/c"/><div href="/no"><!-- <a href="/no"> --><!---->
            <script src="@/d">'<a href="/no">'</SCRIPT><form action="@/é"><a href="/unfinished"#;
        for chunk_bytes in [1, 2, 7, 1000] {
            assert_eq!(
                rewrite(&marked.replace('@', ""), chunk_bytes),
                marked.replace('@', "/P")
            );
        }
    }

    #[test]
    fn overlong_tag_passes_unchanged_and_is_not_buffered() {
        let long = format!(r#"<img src="/a" alt="{}">"#, "x".repeat(3 * TAG_BYTES_MAX));
        assert_eq!(
            rewrite(&format!(r#"{long}<a href="/b">"#), 1000),
            format!(r#"{long}<a href="/P/b">"#)
        );
        let mut rewriter = LinkRewriter::new(root());
        rewriter.push(&long.as_bytes()[..2 * TAG_BYTES_MAX]);
        assert!(rewriter.finish().len() < TAG_BYTES_MAX);
    }
}
