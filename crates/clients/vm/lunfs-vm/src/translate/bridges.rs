//! The map from VMware's networks to bridges.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_vmware::value::{shown, unescaped};

use super::hardware::is_word;

/// Where a NIC is plugged in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Connection {
    /// In libvirt's network `default`, or `vmbr0`.
    #[default]
    Default,
    /// Nowhere, and its link is down.
    Down,
    /// In a bridge.
    Bridge {
        /// Its name.
        name: String,
        /// The NIC's VLAN.
        tag: Option<u16>,
    },
}

/// `[NETWORK=]BRIDGE[,tag=VLAN]`, where the bridge `none` leaves the NICs down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// `None` stands for all networks that no other mapping names.
    pub network: Option<String>,
    /// The place of its NICs.
    pub connection: Connection,
}

/// The map, from lines that people have written.
pub struct MapParser<'a> {
    /// The networks that VMs have. Only these may look like a slip without being in quotes.
    pub known: &'a BTreeSet<&'a str>,
}

/// The network in quotes at the start of a line, and the rest after its `=`.
fn split_quoted(text: &str) -> Option<(String, &str)> {
    let (network, rest) = match text.strip_prefix('\'') {
        Some(rest) => rest.split_once('\'').map(|(network, rest)| (network.into(), rest))?,
        None => {
            let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
            (strings.next()?.ok()?, &text[strings.byte_offset()..])
        }
    };
    Some((network, rest.trim_start().strip_prefix('=')?))
}

/// A line without a comment that begins after its first `start` bytes.
fn without_comment(line: &str, start: usize) -> &str {
    let is_comment = |at: &usize| *at > start && line[..*at].ends_with([' ', '\t']);
    &line[..line.match_indices('#').map(|(at, _)| at).find(is_comment).unwrap_or(line.len())]
}

/// Parses `BRIDGE[,tag=VLAN]`.
fn connection(text: &str) -> Result<Connection> {
    let (name, option) = text.split_once(',').unzip();
    let tag = |option: &str| {
        let tag =
            option.trim().strip_prefix("tag=").context("only ,tag=VLAN may follow a bridge")?;
        tag.parse().ok().filter(|tag| (1..4095).contains(tag)).context("a VLAN tag is 1 to 4094")
    };
    let tag = option.map(tag).transpose()?;
    let connection = match name.unwrap_or(text).trim() {
        "none" => Connection::Down,
        name => Connection::Bridge { name: name.into(), tag },
    };
    connection.check().map(|()| connection)
}

impl MapParser<'_> {
    /// Parses one mapping, which a comment may follow.
    pub fn line(&self, text: &str) -> Result<Mapping> {
        if let Some((network, rest)) = split_quoted(text) {
            let connection = connection(without_comment(rest, 0))?;
            return Ok(Mapping { network: Some(network), connection });
        }
        let text = without_comment(text, text.find('=').unwrap_or(0));
        let before_tag = text.rfind("tag=").map(|at| text[..at].trim_end());
        let end = before_tag.and_then(|before| before.strip_suffix(',')).unwrap_or(text).len();
        let Some(at) = text[..end].rfind('=') else {
            return Ok(Mapping { network: None, connection: connection(text)? });
        };
        let mut network = unescaped(&text[..at]);
        if !self.known.contains(&*network) {
            network = network.trim().into();
            let is_number = text[at + 1..].trim().bytes().all(|byte| byte.is_ascii_digit());
            let is_odd = is_number || network.contains(['=', '#', '"', '\'']);
            require!(
                !is_odd || self.known.contains(&*network),
                Invalid,
                "write NETWORK=BRIDGE,tag=VLAN. If {network:?} is a network, put it in quotes"
            );
        }
        Ok(Mapping { network: Some(network), connection: connection(&text[at + 1..])? })
    }

    /// Parses a file with a mapping in each line. An error names its line.
    pub fn file(&self, text: &str) -> Result<Vec<Mapping>> {
        let mut all: Vec<(usize, Mapping)> = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim))
        {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let new = self.line(line).with_context(|| format!("line {number}, {}", shown(line)))?;
            let differs = |old: &Mapping| old.network == new.network && *old != new;
            if let Some((first, _)) = all.iter().find(|(_, old)| differs(old)) {
                refuse!(Invalid, "the lines {first} and {number} give the same NICs two places");
            }
            all.push((number, new));
        }
        require!(!all.is_empty(), Invalid, "it names no bridge");
        Ok(all.into_iter().map(|(_, mapping)| mapping).collect())
    }

    /// A file with a line for each known network, and the place that `map` gives it.
    pub fn template(&self, map: &[Mapping]) -> String {
        let mut text = String::from("# NETWORK=BRIDGE or NETWORK=BRIDGE,tag=VLAN; none is down\n");
        for network in self.known {
            let place = match Connection::of(network, map) {
                Connection::Bridge { name, tag: Some(tag) } => format!("{name},tag={tag}"),
                Connection::Bridge { name, tag: None } => name,
                Connection::Default | Connection::Down => "none".into(),
            };
            text += &format!("{}={place}\n", serde_json::Value::from(*network));
        }
        text
    }
}

impl Connection {
    /// The place of a NIC in this network. The last mapping that names it counts.
    pub fn of(network: &str, map: &[Mapping]) -> Connection {
        let find = |wanted| map.iter().rfind(|mapping| mapping.network.as_deref() == wanted);
        let found = find(Some(network)).or_else(|| find(None));
        found.map_or(Connection::Down, |mapping| mapping.connection.clone())
    }

    pub(crate) fn check(&self) -> Result<()> {
        if let Connection::Bridge { name, .. } = self {
            require!(
                name.len() < 16 && is_word(name),
                Invalid,
                "invalid bridge name {}",
                shown(name)
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Mapping>> {
        MapParser { known: &["a=b", "Net #2"].into() }.file(text)
    }

    fn bridge(name: &str, tag: Option<u16>) -> Connection {
        Connection::Bridge { name: name.into(), tag }
    }

    #[test]
    fn a_card_takes_the_bridge_of_its_network_or_stays_down() {
        let lines = "a=b=br0,tag=7\nx%2fy=br1\noff=none\nNet #2=br3";
        let map = parse(lines).unwrap();
        assert_eq!(Connection::of("a=b", &map), bridge("br0", Some(7)));
        assert_eq!(Connection::of("x/y", &map), bridge("br1", None));
        assert_eq!(Connection::of("Net #2", &map), bridge("br3", None));
        assert_eq!(Connection::of("other", &map), Connection::Down);
        let map = parse(&format!("{lines}\nbr2,tag=3 # the rest")).unwrap();
        assert_eq!(Connection::of("other", &map), bridge("br2", Some(3)));
        assert_eq!(Connection::of("off", &map), Connection::Down);
    }

    /// Such a line named another network, and the NICs of the DMZ joined the default bridge.
    #[test]
    fn a_line_is_understood_as_it_is_meant_or_refused_with_its_number() {
        for line in [
            "DMZ = br1, tag=20",
            "\"DMZ\"=br1,tag=20",
            "'DMZ' = br1,tag=20",
            "DMZ=br1,tag=20 # a=b",
        ] {
            let map = parse(&format!("br0\n{line}")).unwrap();
            assert_eq!(Connection::of("DMZ", &map), bridge("br1", Some(20)), "{line}");
        }
        for line in [
            "DMZ=br1,vlan=20",
            "DMZ=br1 tag=20",
            "DMZ=br1;tag=20",
            "DMZ=br1,20",
            "DMZ br1",
            "\"DMZ=br1",
            "br0,vlan=20",
            "br0 # all = rest",
            "a=br0,tag=4095",
            "a=",
            "a=b'",
            "br1",
        ] {
            let error = format!("{:#}", parse(&format!("br0\n\n{line}")).unwrap_err());
            assert!(error.contains("line 3") || error.contains("lines 1 and 3"), "{line}: {error}");
        }
    }

    #[test]
    fn a_written_map_is_read_back() {
        let parser = MapParser { known: &["", " a\"b\\ #c=%2f\n", "DMZ"].into() };
        let map = [Mapping { network: None, connection: bridge("br0", Some(5)) }];
        let read = parser.file(&parser.template(&map)).unwrap();
        let networks = read.iter().map(|mapping| mapping.network.as_deref().unwrap());
        assert_eq!(BTreeSet::from_iter(networks), *parser.known);
        assert!(read.iter().all(|mapping| mapping.connection == map[0].connection));
    }
}
