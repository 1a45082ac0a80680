//! Reads `backup.env` and `replicate.env` as a shell would, since that is how restic gets them.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_sys::text::{NotUtf8, utf8};

/// The repository of this machine, and the arguments of its nightly backup.
pub const BACKUP: &str = "/etc/lunfs/backup.env";
/// The arguments of its regular replication.
pub const REPLICATE: &str = "/etc/lunfs/replicate.env";
/// The starts of the names that mean something to `lunfs backup`.
const KNOWN: [&str; 5] = ["RESTIC_", "AWS_", "MINIO_", "SSL_CERT_FILE", "LUNFS_KEEP"];

/// The assignments of a file.
#[derive(Default)]
pub struct Parsed {
    /// What a shell takes. Where that depends on more than the line, the literal value.
    pub values: BTreeMap<String, String>,
    /// All of each line but its outer quotes. 0.4.0 takes that.
    pub literals: BTreeMap<String, String>,
    /// Where other programs read something else. No value is quoted.
    pub doubts: Vec<String>,
}

/// Whether a variable means something to `lunfs backup`.
pub fn is_known(name: &str) -> bool {
    KNOWN.iter().any(|start| name.starts_with(start))
}

/// The value of an assignment; `None` if a shell would expand it, or run something.
fn word(value: &str) -> Option<String> {
    let (mut word, mut quote, mut rest) = (String::new(), None, value.chars());
    while let Some(c) = rest.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None, '\'' | '"') => quote = Some(c),
            (None | Some('"'), '$' | '`') | (None, ';' | '&' | '|' | '<' | '>' | '(' | ')') => {
                return None;
            }
            (None, '~') if word.is_empty() || word.ends_with(':') => return None,
            (None, ' ' | '\t') => {
                return rest.find(|c| !c.is_whitespace()).is_none_or(|c| c == '#').then_some(word);
            }
            (None, '\\') => word.push(rest.next()?),
            (Some('"'), '\\') if rest.as_str().starts_with(['$', '`', '"', '\\']) => {
                word.extend(rest.next());
            }
            _ => word.push(c),
        }
    }
    quote.is_none().then_some(word)
}

/// Reads a file. One that is missing has no variables.
pub fn read(path: &Path, read: impl FnOnce(&Path) -> io::Result<Vec<u8>>) -> Result<Parsed> {
    let parsed = || anyhow::Ok(parse(&if_found(read(path))?.unwrap_or_default())?);
    parsed().with_context(|| format!("cannot read {}", path.display()))
}

fn parse(bytes: &[u8]) -> Result<Parsed, NotUtf8> {
    let text = utf8(bytes)?;
    let mut parsed = Parsed::default();
    if text.as_bytes() != bytes || text.contains('\r') {
        let doubt = "a shell misreads it: save it as UTF-8 with Unix line ends, without a BOM";
        parsed.doubts.push(doubt.into());
    }
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        let Some((left, value)) = line.split_once('=') else { continue };
        let name = match *Vec::from_iter(left.split_whitespace()) {
            [name] | ["export", name] if !name.starts_with(['#', ';']) => name,
            _ => continue,
        };
        let mut value = value.to_owned();
        // Arguments may fill several lines. A password may end with a backslash.
        while !is_known(name) && value.ends_with('\\') {
            value.pop();
            value.extend(lines.next().map(|(_, next)| next));
        }
        let value = &*value;
        let plain = if left.ends_with(name) { value.trim_end() } else { value.trim() };
        let inside = |quote| plain.strip_prefix(quote)?.strip_suffix(quote);
        let literal = inside('"').or(inside('\'')).unwrap_or(plain);
        let word = word(value).filter(|_| left.ends_with(name)).unwrap_or_else(|| {
            if is_known(name) {
                let doubt = format!("line {number} is taken literally, unlike in a shell");
                parsed.doubts.push(format!("{doubt}: write it as {name}='...'"));
            }
            literal.into()
        });
        parsed.values.insert(name.into(), word);
        parsed.literals.insert(name.into(), literal.into());
    }
    parsed.values.retain(|_, value| !value.is_empty());
    Ok(parsed)
}

/// The words of a command as restic splits it, without a shell.
pub fn command(line: &str) -> Vec<&str> {
    let mut quote = None;
    let is_separator = |c: char| match (quote, c) {
        (Some(open), _) => quote.take_if(|_| c == open).is_some(),
        (None, '\'' | '"') => quote.replace(c).is_none(),
        (None, _) => c == '\\' || c.is_whitespace(),
    };
    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_that_of_the_shell_or_in_doubt() {
        let clear = ["a # b", "a#b", r#""a\$\b\\""#, r"a\ b\ ", r"'it'\''s'", "'$a;'", "a=/+~"];
        let unclear = ["a$#", "\"`true`\"", "a true", "~/a", "a;", "'a", "a\r", " true"];
        for value in clear.iter().chain(&unclear) {
            let file = format!("# RESTIC_A=1\n export RESTIC_A={value}\n");
            let parsed = parse(file.as_bytes()).unwrap();
            assert_eq!(parsed.doubts.is_empty(), clear.contains(value), "{value}");
            if parsed.doubts.is_empty() {
                let script = file + "printf %s \"$RESTIC_A\"";
                let shell = std::process::Command::new("sh").args(["-c", &script]).output();
                assert_eq!(parsed.values["RESTIC_A"].as_bytes(), shell.unwrap().stdout);
            }
        }
    }

    #[test]
    fn a_command_has_quotes_but_no_comment() {
        assert_eq!(command("sh  -c 'echo \"$a\"' #x"), ["sh", "-c", "echo \"$a\"", "#x"]);
    }

    #[test]
    fn files_from_windows_are_read_if_they_are_utf8() {
        let text = "\u{feff}RESTIC_A=b\r\n";
        let parsed = parse(text.as_bytes()).unwrap();
        assert_eq!((&*parsed.values["RESTIC_A"], parsed.doubts.len()), ("b", 1));
        assert!(parse(&Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).is_err());
    }
}
