//! Converts the `Debug` output of a decoded structure to JSON, so that text and JSON have the same
//! fields, and `lunfs-format` needs no serialiser.

use serde_json::{Map, Value, json};

/// Types that only wrap a value. Any other `Name(..)` is a variant, whose name matters.
const WRAPPERS: &[&str] =
    &["Some", "BlockNo", "SlotNo", "Incarnation", "VolumeId", "ReservationKey"];

/// The value of a `Debug` text. The depth is that of the Rust type, whatever the volume holds.
pub fn value(debug: &str) -> Value {
    let debug = debug.trim();
    if let Some(text) = debug.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        return unescape(text).into();
    }
    let Some(open) = debug.find(['{', '[', '(']) else {
        let word = || if debug == "None" { Value::Null } else { debug.into() };
        return serde_json::from_str(debug).unwrap_or_else(|_| word());
    };
    let name = debug[..open].trim();
    let parts = split(debug.get(open + 1..debug.len() - 1).unwrap_or_default());
    if debug[open..].starts_with('{') {
        let fields = parts.iter().map(|part| part.split_once(": ").unwrap_or((part, "")));
        return fields
            .map(|(key, text)| (key.to_owned(), value(text)))
            .collect::<Map<_, _>>()
            .into();
    }
    match parts[..] {
        _ if name.is_empty() => parts.into_iter().map(value).collect(),
        [only] if WRAPPERS.contains(&name) => value(only),
        [only] => json!({ name: value(only) }),
        _ => json!({ name: parts.into_iter().map(value).collect::<Value>() }),
    }
}

/// Splits at the commas that are outside of brackets and strings.
fn split(list: &str) -> Vec<&str> {
    let (mut depth, mut in_string, mut is_escaped) = (0_i32, false, false);
    let is_separator = |c: char| {
        match c {
            '"' if !is_escaped => in_string = !in_string,
            '{' | '[' | '(' if !in_string => depth += 1,
            '}' | ']' | ')' if !in_string => depth -= 1,
            _ => {}
        }
        is_escaped = c == '\\' && !is_escaped;
        c == ',' && depth == 0 && !in_string
    };
    list.split(is_separator).map(str::trim).filter(|part| !part.is_empty()).collect()
}

fn unescape(text: &str) -> String {
    let (mut plain, mut chars) = (String::new(), text.chars());
    while let Some(c) = chars.next() {
        plain.extend(match (c == '\\').then(|| chars.next()).flatten() {
            None => Some(c),
            Some('n') => Some('\n'),
            Some('r') => Some('\r'),
            Some('t') => Some('\t'),
            Some('0') => Some('\0'),
            Some('u') => {
                let digits: String = chars.by_ref().skip(1).take_while(|c| *c != '}').collect();
                u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32)
            }
            quoted => quoted,
        });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structures_variants_and_lists_become_json() {
        let debug = "Lock { mode: Free, holder: Some(Holder { slot: SlotNo(3) }), giver: None, \
                     seconds: -1, frozen: true, keys: [([1, 2], [])], content: Bytes([7]) }";
        let expected = json!({
            "mode": "Free", "holder": { "slot": 3 }, "giver": null, "seconds": -1, "frozen": true,
            "keys": [[[1, 2], []]], "content": { "Bytes": [7] },
        });
        assert_eq!(value(debug), expected);
    }

    #[test]
    fn strings_survive_whatever_they_contain() {
        for name in ["", "a, b: {[(", "\"", "\\", "\\\", x", "\n\t\u{1b}\u{301}\u{e9}", "None"] {
            let debug = format!("Host {{ name: {name:?}, pid: 1 }}");
            assert_eq!(value(&debug), json!({ "name": name, "pid": 1 }));
        }
    }
}
