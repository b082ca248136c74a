//! Input that is too long, too deep or has too many errors is rejected quickly and with short output.

use super::{error_lines, error_lines_for_bytes, pod};

#[test]
fn a_file_of_100_mib_is_refused_by_its_size() {
    let refused = error_lines_for_bytes(&vec![b' '; 100 << 20]);
    assert_eq!(
        refused,
        ["f.yaml:1:1: the file has 104857600 bytes; a manifest may have 8 MiB: split it"]
    );
}

#[test]
fn ten_thousand_levels_are_refused_in_any_style() {
    let flow = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert!(
        error_lines(&flow)[0].contains("nested deeper than 64 levels"),
        "{:?}",
        error_lines(&flow)
    );
    let json = format!("{}1{}", "{\"a\":".repeat(10_000), "}".repeat(10_000));
    assert!(
        error_lines(&json)[0].contains("nested deeper than 64 levels"),
        "{:?}",
        error_lines(&json)
    );
    let block = "- ".repeat(10_000);
    assert!(
        error_lines(&block)[0].contains("nested deeper than 64 levels"),
        "{:?}",
        error_lines(&block)
    );
    let mut lines = String::new();
    for level in 0..2_000 {
        lines.push_str(&format!("{}a:\n", " ".repeat(level)));
    }
    assert!(
        error_lines(&lines)[0].contains("nested deeper than 64 levels"),
        "{:?}",
        error_lines(&lines)
    );
    let mut aliases = "a: &a0 [x]\n".to_owned();
    for level in 1..10_000 {
        aliases.push_str(&format!("a{level}: &a{level} [*a{}]\n", level - 1));
    }
    assert!(
        error_lines(&aliases)[0].contains("nested deeper than 64 levels"),
        "{:?}",
        error_lines(&aliases)
    );
}

#[test]
fn alias_bomb_stops_at_the_value_limit() {
    // Nested lists with ten items at each level: a few bytes expand to 10^9 items.
    let mut text = "apiVersion: v1\nkind: List\nx0: &a0 {kind: List, apiVersion: v1, items: []}\n".to_owned();
    for level in 1..10 {
        let items = vec![format!("*a{}", level - 1); 10].join(", ");
        text.push_str(&format!(
            "x{level}: &a{level} {{kind: List, apiVersion: v1, items: [{items}]}}\n"
        ));
    }
    text.push_str("items: [*a9]\n");
    let refused = error_lines(&text);
    assert!(
        refused
            .iter()
            .any(|line| line.contains("more than 1000000 values")),
        "{refused:?}"
    );
}

#[test]
fn errors_beyond_a_hundred_are_only_counted() {
    let mut lines = String::new();
    for number in 0..150 {
        lines.push_str(&format!("unknown{number}: 1\n"));
    }
    let refused = error_lines(&pod(&lines));
    assert_eq!(refused.len(), 101);
    assert_eq!(refused[100], "and 50 more");
}

#[test]
fn many_broken_documents_are_reported_quickly() {
    // Without the error limit, locating each error would scan the whole text.
    let refused = error_lines(&"---\n]\n".repeat(100_000));
    assert_eq!(refused.len(), 101);
    assert_eq!(refused[0], "f.yaml:2:1: not valid YAML: misplaced bracket");
    let values = "{}".repeat(600_000);
    assert!(
        error_lines_for_bytes(values.as_bytes())
            .last()
            .is_some_and(|line| line.ends_with("more")),
    );
    let kind = "x".repeat(1 << 20);
    let long = error_lines_for_bytes(format!("apiVersion: v1\nkind: {kind}\n").as_bytes());
    assert!(long[0].len() < 200);
}

#[test]
fn aliases_and_long_keys_cannot_multiply_the_text() {
    let long = "x".repeat(50_000);
    let aliases = error_lines(&format!("[&a {long}{}]", ", *a".repeat(1_000)));
    assert_eq!(
        aliases,
        ["f.yaml:1:5: aliases expand to more than 32 MiB of text"]
    );
    let paths = error_lines(&format!("? {long}\n: [{}]", "1,".repeat(6_000)));
    assert!(paths[0].ends_with("their paths exceed 256 MiB"), "{paths:?}");
}

#[test]
fn json_key_may_exceed_the_limit_of_yaml() {
    let json = format!(
        r#"{{"managedFields": [{{"fieldsV1": {{"f:{}": {{}}}}}}]}}"#,
        "x".repeat(2_000)
    );
    assert_eq!(
        model::read::metadata("body", json.as_bytes())
            .unwrap()
            .managed_fields
            .len(),
        1
    );
}
