//! Rejects idioms that pack several statements, parameters or conditions into one.

use super::finding::{Finding, Rule};
use super::source::{Source, line_of, words};

/// Iterator and `Option` methods whose predicate is an `if` in disguise when it ignores its argument.
const FILTERS: &[&str] = &["filter", "take_while", "skip_while"];

pub(super) fn findings(source: &Source) -> Vec<Finding> {
    if !source.is_rust() {
        return Vec::new();
    }
    let code = source.code();
    let mut findings = Vec::new();
    let mut report = |rule, at, message: &str| {
        let path = source.path().to_owned();
        findings.push(Finding { rule, path, line: line_of(code, at), message: message.to_owned() });
    };
    for (at, _) in code.match_indices('(') {
        if is_packed_assignment(code, at) {
            report(Rule::PackedAssignment, at, "write one binding or assignment per statement");
        }
    }
    for function in words(code, "fn") {
        for at in tuple_parameters(code, function) {
            report(Rule::PackedParameters, at, "use separate parameters, or a struct with named fields");
        }
    }
    for name in FILTERS {
        for at in words(code, name) {
            if ignores_argument(&code[at + name.len()..]) {
                report(Rule::FilterAsCondition, at, "the predicate ignores its argument; use `if`");
            }
        }
    }
    findings
}

/// Returns whether the parenthesis at `open` starts `(a, b) = (x, y);`, as a statement or after `let`. Matching several
/// values at once with `if let` or `let … else` is fine.
fn is_packed_assignment(code: &str, open: usize) -> bool {
    let before = code[..open].trim_end();
    let before = before.strip_suffix("let").unwrap_or(before).trim_end();
    if !before.ends_with([';', '{', '}']) {
        return false;
    }
    let Some(mut rest) = after_tuple(&code[open..]) else { return false };
    if let Some(types) = rest.strip_prefix(':') {
        rest = after_tuple(types.trim_start()).unwrap_or(rest);
    }
    let Some(value) = rest.strip_prefix('=') else { return false };
    after_tuple(value.trim_start()).is_some_and(|rest| rest.starts_with(';'))
}

/// If `code` starts with parentheses around several elements, returns the code after them.
fn after_tuple(code: &str) -> Option<&str> {
    let list = parse_list(code)?;
    (list.elements.len() > 1).then(|| code[list.end..].trim_start())
}

/// Returns the offsets of the parameters that are tuple patterns, for the function whose `fn` is at `function`.
fn tuple_parameters(code: &str, function: usize) -> Vec<usize> {
    let Some(open) = parameter_list(code, function) else { return Vec::new() };
    let Some(list) = parse_list(&code[open..]) else { return Vec::new() };
    let is_tuple_pattern = |at: &usize| {
        let parameter = code[*at..].trim_start_matches('&');
        after_tuple(parameter).is_some_and(|rest| rest.starts_with(':'))
    };
    list.elements.into_iter().map(|at| open + at).filter(is_tuple_pattern).collect()
}

/// Returns the offset of the first parenthesis after `function` that is not part of the generic parameters.
fn parameter_list(code: &str, function: usize) -> Option<usize> {
    let mut generics_depth = 0_usize;
    for (at, byte) in code.bytes().enumerate().skip(function) {
        match byte {
            b'<' => generics_depth += 1,
            b'>' if !code[..at].ends_with('-') => generics_depth = generics_depth.checked_sub(1)?,
            b'(' if generics_depth == 0 => return Some(at),
            _ => {}
        }
    }
    None
}

/// Returns whether `code` starts with an argument list whose closure has the parameter `_`.
fn ignores_argument(code: &str) -> bool {
    let Some(argument) = code.strip_prefix('(') else { return false };
    argument.trim_start().trim_start_matches("move ").starts_with("|_|")
}

/// A comma-separated list in parentheses. Offsets are relative to the opening one.
struct List {
    /// Where each element starts.
    elements: Vec<usize>,
    /// The offset after the closing parenthesis.
    end: usize,
}

/// Parses the list at the start of `code`, if there is one.
fn parse_list(code: &str) -> Option<List> {
    if !code.starts_with('(') {
        return None;
    }
    let mut elements = Vec::new();
    let mut expects_element = true;
    let mut depth = 0_usize;
    for (at, byte) in code.bytes().enumerate().skip(1) {
        if byte == b')' && depth == 0 {
            return Some(List { elements, end: at + 1 });
        }
        if expects_element && !byte.is_ascii_whitespace() {
            elements.push(at);
            expects_element = false;
        }
        match byte {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth = depth.checked_sub(1)?,
            b',' if depth == 0 => expects_element = true,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations(code: &str) -> Vec<Rule> {
        let source = Source::new("a.rs", format!("mod a {{\n{code}\n}}\n"));
        findings(&source).into_iter().map(|finding| finding.rule).collect()
    }

    #[test]
    fn packed_assignments_are_found() {
        for code in [
            "let (a, mut b) = (f(1, 2), 0);",
            "let (a, b): (u8, u8) =\n    (1, 2);",
            "(self.a, self.b) = (\n    1,\n    2,\n);",
        ] {
            assert_eq!(violations(code), [Rule::PackedAssignment], "{code}");
        }
    }

    #[test]
    fn packed_parameters_are_found() {
        for code in [
            "fn f((a, b): (u8, u8)) {}",
            "fn f<F: Fn(u8) -> u8>(&self, g: F,\n    (a, _): &(u8, u8)) {}",
            "fn f(&(a, b): &(u8, u8));",
        ] {
            assert_eq!(violations(code), [Rule::PackedParameters], "{code}");
        }
    }

    #[test]
    fn filters_that_ignore_their_argument_are_found() {
        for code in ["a.filter(|_| b);", "a.take_while(move |_| b);", "a.skip_while(\n    |_| b,\n);"] {
            assert_eq!(violations(code), [Rule::FilterAsCondition], "{code}");
        }
    }

    #[test]
    fn ordinary_uses_of_tuples_and_filters_are_accepted() {
        for code in [
            "let (a, b) = pair();",
            "let (a, b) = (c + d).split();",
            "let (Some(a), Some(b)) = (c, d) else { return };",
            "if let (Some(a), 0) = (c, d) {}",
            "match (a, b) { (0, 0) => (1, 2), _ => (a, b) };",
            "fn f(pairs: &[(u8, u8)], map: Map<u8, (u8, u8)>) -> (u8, u8) {}",
            "pairs.filter(|(_, b)| *b).map(|_| 0);",
        ] {
            assert_eq!(violations(code), [], "{code}");
        }
    }
}
