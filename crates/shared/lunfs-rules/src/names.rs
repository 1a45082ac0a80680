//! Names that people give: which ones all versions accept, and how a shell gets any other.

/// The most bytes of a plain name.
pub const PLAIN_NAME_MAX: usize = 200;

/// Whether a text is a name for a lock or a rule. Before 0.7.0, workloads could have no others.
pub fn is_plain_name(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "._-+:@".contains(c))
        && (1..=PLAIN_NAME_MAX).contains(&text.len())
        && !text.starts_with(['.', '-'])
}

/// A text as one word of a shell's command.
pub fn quoted(text: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "._-+:@/=,".contains(c);
    match !text.is_empty() && text.chars().all(is_safe) {
        true => text.into(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_word_that_a_shell_would_change_is_quoted() {
        for (text, word) in [("web-1", "web-1"), ("", "''"), ("it's $x", r"'it'\''s $x'")] {
            assert_eq!(quoted(text), word);
        }
    }

    #[test]
    fn a_plain_name_is_short_and_looks_like_no_option_or_hidden_file() {
        assert!(is_plain_name("a.b-c:@+_") && is_plain_name(&"a".repeat(PLAIN_NAME_MAX)));
        for other in ["", ".a", "-a", "a b", "\u{fc}", &"a".repeat(PLAIN_NAME_MAX + 1)] {
            assert!(!is_plain_name(other), "{other}");
        }
    }
}
