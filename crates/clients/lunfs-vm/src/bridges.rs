//! The map from VMware's networks to bridges.

use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};

use crate::hardware::is_word;
use crate::value::{shown, unescaped};

/// Where a network card is plugged in.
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
        /// The card's VLAN.
        tag: Option<u16>,
    },
}

/// `[NETWORK=]BRIDGE[,tag=VLAN]`, where the bridge `none` leaves the cards down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// `None` stands for all networks that no other mapping names.
    pub network: Option<String>,
    /// The place of its cards.
    pub connection: Connection,
}

impl FromStr for Mapping {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Mapping> {
        let (rest, tag) = text.rsplit_once(",tag=").unzip();
        let parse = |tag: &str| tag.parse().ok().filter(|tag| (1..4095).contains(tag));
        let tag = tag.map(|tag| parse(tag).context("a VLAN tag is 1 to 4094")).transpose()?;
        let text = rest.unwrap_or(text);
        let (network, name) = text.rsplit_once('=').unzip();
        let connection = match name.unwrap_or(text) {
            "none" => Connection::Down,
            name => Connection::Bridge { name: name.into(), tag },
        };
        connection.check()?;
        Ok(Mapping { network: network.map(unescaped), connection })
    }
}

impl Connection {
    /// The place of a card in this network. The last mapping that names it counts.
    pub fn of(network: &str, map: &[Mapping]) -> Connection {
        let find = |wanted| map.iter().rfind(|mapping| mapping.network.as_deref() == wanted);
        let found = find(Some(network)).or_else(|| find(None));
        found.map_or(Connection::Down, |mapping| mapping.connection.clone())
    }

    pub(crate) fn check(&self) -> Result<()> {
        if let Connection::Bridge { name, .. } = self {
            ensure!(name.len() < 16 && is_word(name), "invalid bridge name {}", shown(name));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_takes_the_bridge_of_its_network_or_stays_down() {
        let mut map =
            Vec::from(["a=b=br0,tag=7", "x%2fy=br1", "off=none"].map(|text| text.parse().unwrap()));
        let bridge = |name: &str, tag| Connection::Bridge { name: name.into(), tag };
        assert_eq!(Connection::of("a=b", &map), bridge("br0", Some(7)));
        assert_eq!(Connection::of("x/y", &map), bridge("br1", None));
        assert_eq!(Connection::of("other", &map), Connection::Down);
        map.push("br2".parse().unwrap());
        assert_eq!(Connection::of("other", &map), bridge("br2", None));
        assert_eq!(Connection::of("off", &map), Connection::Down);
        for invalid in ["a=br0,tag=4095", "a=br0,vlan=1,tag=", "a=", "a=b'"] {
            assert!(invalid.parse::<Mapping>().is_err(), "{invalid}");
        }
    }
}
