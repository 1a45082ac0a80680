//! The one reader of libvirt's `qemu.conf`, which may have any bytes in its comments. No I/O.

use std::ops::Range;

/// The settings of libvirt's driver for QEMU.
pub(crate) const SETTINGS: &str = "/etc/libvirt/qemu.conf";
/// Names the directories that all machines share.
pub(crate) const SHARED: &str = "shared_filesystems";
/// Takes the entries of lunfs if the file has no such list.
const OWN_LIST: &str = "shared_filesystems = [] # lunfs\n";

/// A word, a string with its quotes, or one other character.
struct Token<'s> {
    text: &'s [u8],
    range: Range<usize>,
}

impl Token<'_> {
    fn string(&self) -> Option<String> {
        let [b'"' | b'\'', inner @ .., _] = self.text else { return None };
        Some(String::from_utf8_lossy(inner).into())
    }
}

fn tokens(settings: &[u8]) -> Vec<Token<'_>> {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.".contains(byte);
    let mut all = Vec::new();
    let mut at = 0;
    while let [first, rest @ ..] = &settings[at..] {
        let until = |end: u8| rest.iter().position(|byte| *byte == end).map(|len| len + 1);
        let more = match first {
            b'#' => until(b'\n').unwrap_or(rest.len()),
            b'"' | b'\'' => until(*first).unwrap_or(rest.len()),
            _ if is_word(first) => rest.iter().take_while(|byte| is_word(byte)).count(),
            _ => 0,
        };
        let range = at..at + 1 + more;
        at = range.end;
        if *first != b'#' && !first.is_ascii_whitespace() {
            all.push(Token { text: &settings[range.clone()], range });
        }
    }
    all
}

/// The tokens from the value of a key on. libvirt takes the first setting of a key.
fn value_of<'s>(settings: &'s [u8], key: &str) -> Option<Vec<Token<'s>>> {
    let mut all = tokens(settings);
    let at = all.windows(2).position(|two| two[0].text == key.as_bytes() && two[1].text == b"=")?;
    Some(all.split_off(at + 2))
}

/// The value of a key, if that is a string.
pub(super) fn string(settings: &[u8], key: &str) -> Option<String> {
    value_of(settings, key)?.first()?.string()
}

/// The opening bracket, the entries and the commas of the shared directories. `None`: the setting
/// is no list.
fn shared_list(settings: &[u8]) -> Option<Vec<Token<'_>>> {
    let Some(mut list) = value_of(settings, SHARED) else { return Some(Vec::new()) };
    list.truncate(list.iter().position(|token| token.text == b"]")?);
    (list.first()?.text == b"[").then_some(list)
}

/// The shared directories. `None`: the setting is no list.
pub(super) fn shared(settings: &[u8]) -> Option<Vec<String>> {
    Some(shared_list(settings)?.iter().filter_map(Token::string).collect())
}

/// The settings with a further shared directory.
pub(crate) fn with_shared(settings: &[u8], dir: &str) -> Vec<u8> {
    let mut new = settings.to_vec();
    if value_of(settings, SHARED).is_none() {
        new = crate::setup::with_line(settings, OWN_LIST.trim_end());
    }
    let list = shared_list(&new).unwrap_or_default();
    let is_listed = list.iter().any(|token| token.string().as_deref() == Some(dir));
    if let Some(at) = list.first().filter(|_| !is_listed).map(|bracket| bracket.range.end) {
        new.splice(at..at, format!(" \"{dir}\",").into_bytes());
    }
    new
}

/// The settings without a shared directory, and without a list that only lunfs has needed.
pub(crate) fn without_shared(settings: &[u8], dir: &str) -> Vec<u8> {
    let list = shared_list(settings).unwrap_or_default();
    let Some(index) = list.iter().position(|token| token.string().as_deref() == Some(dir)) else {
        return settings.to_vec();
    };
    let Range { start, end } = list[index].range;
    let start = start - usize::from(settings[start - 1] == b' ');
    let end = list.get(index + 1).map_or(end, |comma| comma.range.end);
    let new = [&settings[..start], &settings[end..]].concat();
    crate::setup::without_lines(&new, |line| line == OWN_LIST.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_setting_of_a_key_counts() {
        let settings = b"#user = 'd'\nswtpm_user = \"e\"\n user='b' # \"c\"\nuser = \"a\"";
        assert_eq!(string(settings, "user").unwrap(), "b");
        let settings = b"#shared_filesystems = [ '/a' ]\n shared_filesystems=[ \"/b]\",\n '/c' ] \
                         # '/d'\nshared_filesystems = [ '/e' ]";
        assert_eq!(shared(settings).unwrap(), ["/b]", "/c"]);
        assert_eq!(shared(b"shared_filesystems = '/a'\nother = []"), None);
    }

    /// The last three were reported as changed, and were not, or stopped the command.
    #[test]
    fn an_edit_can_be_repeated_and_undone_and_keeps_all_other_bytes() {
        for old in [
            &b""[..],
            b"#shared_filesystems = [ \"/x\",]\nshared_filesystems = [ '/y' ]\r\n",
            b"shared_filesystems = [] # \"/x\",\n",
            b"user = 'a'; shared_filesystems = [ '/y' ]",
            b"# B\xfcro's\n",
        ] {
            let new = with_shared(old, "/x");
            assert_eq!(shared(&new).unwrap()[0], "/x");
            assert_eq!(with_shared(&new, "/x"), new);
            assert_eq!([without_shared(&new, "/x"), without_shared(old, "/x")], [old; 2]);
        }
        let by_hand = without_shared(b"shared_filesystems = ['/y','/x']", "/x");
        assert_eq!(by_hand, b"shared_filesystems = ['/y',]");
    }
}
