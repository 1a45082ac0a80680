//! Commands that a message advises, in a form that can be pasted into a shell.

use std::fmt;

/// A text as one word of a shell's command.
pub fn quoted(text: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "._-+:@/=,".contains(c);
    match !text.is_empty() && text.chars().all(is_safe) {
        true => text.into(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// A command that [`advice!`](crate::advice!) has built. It is shown between backticks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice(String);

impl Advice {
    /// Puts a quoted word in place of each `{}`. The macro calls this.
    pub fn new(template: &'static str, words: &[&dyn fmt::Display]) -> Advice {
        let mut parts = template.split("{}");
        let mut line = parts.next().unwrap_or_default().to_owned();
        for (word, part) in words.iter().zip(parts) {
            line += &quoted(&word.to_string());
            line += part;
        }
        Advice(line)
    }

    /// The same command with further words.
    #[must_use]
    pub fn with_words(mut self, words: &[String]) -> Advice {
        self.0.extend(words.iter().map(|word| format!(" {}", quoted(word))));
        self
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.0)
    }
}

/// An [`Advice`] from a command with a `{}` for each further argument.
#[macro_export]
macro_rules! advice {
    ($template:literal $(, $word:expr)* $(,)?) => {{
        // The compiler checks the number of words, and refuses a name between braces.
        let _ = || format!(concat!($template) $(, stringify!($word))*);
        $crate::Advice::new($template, &[$(&$word),*])
    }};
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_word_that_a_shell_would_change_is_quoted() {
        for (text, word) in [("web-1", "web-1"), ("", "''"), ("it's $x {}", r"'it'\''s $x {}'")] {
            assert_eq!(advice!("rm {}/{}", text, 7).to_string(), format!("`rm {word}/7`"));
        }
    }
}
