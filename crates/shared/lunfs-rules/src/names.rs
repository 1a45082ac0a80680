//! Names that people give: which ones all versions accept.

/// The most bytes of a plain name.
pub const PLAIN_NAME_MAX: usize = 200;

/// Whether a text is a name for a lock or a rule. Before 0.7.0, workloads could have no others.
pub fn is_plain_name(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "._-+:@".contains(c))
        && (1..=PLAIN_NAME_MAX).contains(&text.len())
        && !text.starts_with(['.', '-'])
}
