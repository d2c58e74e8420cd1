//! Checks that the rules and decisions that comments and documents cite by number exist.

use std::collections::BTreeSet;

use super::finding::{Finding, Rule};
use super::source::Source;

/// The words that precede the number of a rule, as in `PROTOCOL S5`.
const RULE_PREFIXES: [&str; 7] =
    ["PROTOCOL", "CONTROL", "SNAPSHOTS", "BACKUP", "ENCRYPTION", "NVME", "design"];

pub(super) fn findings(sources: &[Source]) -> Vec<Finding> {
    let pages = sources.iter().filter(|source| source.path().starts_with("docs/design/"));
    let rules: BTreeSet<&str> = pages.flat_map(|page| page.text().lines()).filter_map(defined_rule).collect();
    let decisions: BTreeSet<u32> =
        sources.iter().filter_map(|source| decision_number(source.path())).collect();
    let mut findings = Vec::new();
    for source in sources {
        for (line, text) in (1_usize..).zip(source.text().lines()) {
            let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).collect();
            for (prefix, number) in words.iter().zip(words.iter().skip(1)) {
                let is_undefined = if matches!(*prefix, "decision" | "decisions") {
                    number.parse::<u32>().is_ok_and(|number| !decisions.contains(&number))
                } else {
                    RULE_PREFIXES.contains(prefix) && is_rule(number) && !rules.contains(number)
                };
                if is_undefined {
                    let path = source.path().to_owned();
                    let message = format!("{prefix} {number} is not defined in docs/design");
                    findings.push(Finding { rule: Rule::Citation, path, line, message });
                }
            }
        }
    }
    findings
}

/// Returns the rule that a line defines. Its number starts a heading, a table row or a bold sentence, or ends a bold
/// sentence in parentheses.
fn defined_rule(line: &str) -> Option<&str> {
    let rest = ["### ", "| ", "**"].into_iter().find_map(|marker| line.strip_prefix(marker));
    let leading = rest.and_then(|rest| rest.split(' ').next());
    let sentence = [").**", "),**"].into_iter().find_map(|end| line.split_once(end));
    let trailing = sentence.and_then(|(sentence, _)| sentence.rsplit('(').next());
    leading.into_iter().chain(trailing).find(|word| is_rule(word))
}

fn is_rule(word: &str) -> bool {
    word.strip_prefix(|c: char| c.is_ascii_uppercase()).is_some_and(|digits| digits.parse::<u32>().is_ok())
}

fn decision_number(path: &str) -> Option<u32> {
    path.strip_prefix("docs/design/decisions/")?.split('-').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reported(prefix: &str, number: &str) -> bool {
        let page = "### C1 Title\n**L2 Bold.** Unlike L9.\n**Bold (S3).** See (S9).\n| D4 | Row |\n";
        let comment = format!("// See {prefix} {number}.");
        let files =
            [("docs/design/page.md", page), ("docs/design/decisions/0016-title.md", ""), ("a.rs", &comment)];
        !findings(&files.map(|(path, text)| Source::new(path, text.to_owned()))).is_empty()
    }

    #[test]
    fn rule_must_be_defined_and_not_only_mentioned() {
        for defined in ["C1", "L2", "S3", "D4"] {
            assert!(!is_reported("PROTOCOL", defined), "{defined}");
        }
        for undefined in ["C10", "L9", "S9"] {
            assert!(is_reported("PROTOCOL", undefined), "{undefined}");
        }
    }

    #[test]
    fn decision_must_have_a_record() {
        assert!(!is_reported("decision", "16"));
        assert!(is_reported("decision", "17"));
    }
}
