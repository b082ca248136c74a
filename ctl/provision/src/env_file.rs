//! Maintains a block of settings in `controller.env` or `agent.env`, and preserves all other lines.

use crate::file::Settings;

const BEGIN: &str = "# BEGIN ctl cluster apply: changes to this block are overwritten";
const END: &str = "# END ctl cluster apply";

/// Returns `text` with a block of exactly these settings. The block comes last, because systemd uses the last assignment.
pub(crate) fn render(text: &str, settings: &Settings) -> String {
    let own = match text
        .rsplit_once(BEGIN)
        .and_then(|(before, rest)| Some([before, rest.split_once(END)?.1]))
    {
        Some([before, after]) => format!("{before}{}", after.trim_start()),
        None => text.to_owned(),
    };
    let mut parts = Vec::from_iter(
        Some(own.trim_end())
            .filter(|own| !own.is_empty())
            .map(|own| format!("{own}\n")),
    );
    if !settings.is_empty() {
        let lines = String::from_iter(settings.iter().map(|(name, value)| format!("{name}={value}\n")));
        parts.push(format!("{BEGIN}\n{lines}{END}\n"));
    }
    parts.join("\n")
}

/// Returns the names of the variables whose effective value [`render`] would change.
pub(crate) fn changed_names(text: &str, settings: &Settings) -> Vec<String> {
    let (old, new) = (effective_values(text), effective_values(&render(text, settings)));
    let names = std::collections::BTreeSet::from_iter(old.keys().chain(new.keys()));
    names
        .into_iter()
        .filter(|name| old.get(*name) != new.get(*name))
        .cloned()
        .collect()
}

/// Returns the last value of each variable.
pub(crate) fn effective_values(text: &str) -> Settings {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']));
    let pairs = lines.filter_map(|line| line.split_once('='));
    pairs
        .map(|(name, value)| {
            (
                name.trim().to_owned(),
                value.trim().trim_matches(['"', '\'']).to_owned(),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(value: &str) -> Settings {
        [("A".to_owned(), value.to_owned())].into()
    }

    #[test]
    fn lines_of_the_operator_survive_every_change() {
        let first = render("# mine\nA=0", &setting("1")) + "B=2\n";
        assert!(changed_names(&first, &setting("1")).is_empty());
        let second = render(&first, &setting("2"));
        assert_eq!(second, format!("# mine\nA=0\n\nB=2\n\n{BEGIN}\nA=2\n{END}\n"));
        assert_eq!(render(&second, &setting("2")), second);
        assert_eq!(render(&second, &Settings::new()), "# mine\nA=0\n\nB=2\n");
    }

    #[test]
    fn only_effective_values_count_as_changes() {
        assert!(changed_names("A='1'\n", &setting("1")).is_empty());
        let managed = render("", &setting("1"));
        assert_eq!(changed_names(&managed, &Settings::new()), ["A"]);
        assert_eq!(changed_names(&(managed + "A=overridden\n"), &setting("1")), ["A"]);
    }

    #[test]
    fn block_without_an_end_loses_no_line() {
        let once = render(&format!("{BEGIN}\nB=2\n"), &setting("1"));
        assert!(render(&once, &setting("2")).contains("B=2"));
    }
}
