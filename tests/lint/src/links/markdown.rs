//! Extracts links and heading anchors from Markdown, as GitHub renders it.

use std::collections::HashSet;

use pulldown_cmark::{Event, LinkType, Options, Parser, Tag, TagEnd};

/// The links and anchors of a Markdown file.
#[derive(Default)]
pub(super) struct Page {
    /// The line number and destination of each link and image.
    pub(super) links: Vec<(usize, String)>,
    pub(super) anchors: HashSet<String>,
}

impl Page {
    pub(super) fn parse(text: &str) -> Page {
        let mut page = Page::default();
        let mut heading: Option<String> = None;
        let options = Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES | Options::ENABLE_STRIKETHROUGH;
        for (event, range) in Parser::new_ext(text, options).into_offset_iter() {
            match event {
                Event::Start(
                    Tag::Link {
                        link_type, dest_url, ..
                    }
                    | Tag::Image {
                        link_type, dest_url, ..
                    },
                ) if link_type != LinkType::Email => {
                    let line = text[..range.start].matches('\n').count() + 1;
                    page.links.push((line, dest_url.into_string()));
                }
                Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
                Event::Text(part) | Event::Code(part) => {
                    if let Some(heading) = &mut heading {
                        heading.push_str(&part);
                    }
                }
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&heading.take().unwrap_or_default()),
                _ => {}
            }
        }
        page
    }

    /// GitHub appends `-1`, `-2` and so on to the anchors of repeated headings.
    fn add_anchor(&mut self, heading: &str) {
        let slug = slugify(heading);
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
}

/// Lowercases a heading, turns each space into a hyphen and drops all punctuation except `-` and `_`.
fn slugify(heading: &str) -> String {
    heading
        .to_lowercase()
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_follow_the_github_rules() {
        let page = Page::parse("# `ctl why`: A & B_c (v1.2)\n# Limits\n# Limits\n```\n# comment\n```\n");
        assert_eq!(
            page.anchors,
            ["ctl-why-a--b_c-v12", "limits", "limits-1"]
                .map(String::from)
                .into()
        );
    }

    #[test]
    fn links_in_code_and_email_addresses_are_skipped() {
        let page = Page::parse("`[a](a.md)` <me@example.com>\n\n![b](b.png)");
        assert_eq!(page.links, [(3, "b.png".to_owned())]);
    }
}
